//! Helpers that parse RESP requests and encode replies for the tests.

use bytes::{Buf, BytesMut};
use kvd_resp::commands::{self, Commands, Plan};
use kvd_resp::encode::{Output, Protocol};
use kvd_resp::parse::{Parser, ProtocolError, Requests};
use kvd_resp::reply::{self, ReplyFormat};
use kvd_types::{Command, Error, Limits, Now, Reply};

/// Returns limits that are small enough for tests to reach.
pub(crate) fn limits() -> Limits {
    Limits { key_bytes_max: 100, value_bytes_max: 100_000, batch_bytes_max: 200_000, ..Limits::DEFAULT }
}

/// Feeds `pieces` to a parser one at a time. Returns the arguments of all complete requests, and any protocol error.
pub(crate) fn read(pieces: &[&[u8]]) -> (Vec<Vec<Vec<u8>>>, Option<ProtocolError>) {
    let mut parser = Parser::new(&limits());
    let (mut input, mut requests, mut all) = (BytesMut::new(), Requests::default(), Vec::new());
    for piece in pieces {
        let mut piece = *piece;
        while !piece.is_empty() {
            // Like the server's read loop, fill a pending large argument before the input buffer.
            match parser.large() {
                Some(mut rest) => {
                    use bytes::BufMut;
                    let some = piece.len().min(rest.remaining_mut());
                    rest.put_slice(&piece[..some]);
                    piece = &piece[some..];
                }
                None => {
                    input.extend_from_slice(piece);
                    piece = &[];
                }
            }
            loop {
                let parsed = parser.parse(&input, 3);
                parser.take(&mut input, &mut requests);
                all.extend(requests.iter().map(|request| request.from(0).map(<[u8]>::to_vec).collect::<Vec<_>>()));
                requests.clear();
                match parsed {
                    Ok(true) => break,
                    Ok(false) => {}
                    Err(error) => return (all, Some(error)),
                }
            }
        }
    }
    (all, None)
}

/// Encodes a space-separated command as a RESP array. `_` denotes an empty argument.
pub(crate) fn bytes(line: &str) -> Vec<u8> {
    let words: Vec<&str> = line.split(' ').map(|word| if word == "_" { "" } else { word }).collect();
    let mut bytes = format!("*{}\r\n", words.len()).into_bytes();
    for word in words {
        bytes.extend_from_slice(format!("${}\r\n{word}\r\n", word.len()).as_bytes());
    }
    bytes
}

/// Parses a space-separated command into a list with one request.
pub(crate) fn requests(line: &str) -> Requests {
    let mut parser = Parser::new(&limits());
    let (mut input, mut requests) = (BytesMut::from(&bytes(line)[..]), Requests::default());
    assert_eq!(parser.parse(&input, 2), Ok(true));
    parser.take(&mut input, &mut requests);
    assert_eq!((requests.len(), input.len()), (1, 0));
    requests
}

/// Returns the store commands and reply format for a command line, or its error.
pub(crate) fn data(line: &str) -> Result<(Vec<Command<'static>>, ReplyFormat), String> {
    let requests = requests(line);
    let request = requests.get(0);
    let record = commands::find(&request).map_err(|refusal| refusal.into_owned())?;
    match record.plan(&request).map_err(|refusal| refusal.into_owned())? {
        Plan::Get(key) => Ok((vec![Command::Get { key: key.into_owned() }], ReplyFormat::Value)),
        Plan::Data(Commands::One(command), shape) => Ok((vec![command.into_owned()], shape)),
        Plan::Data(Commands::Several(commands), shape) => {
            Ok((commands.into_iter().map(Command::into_owned).collect(), shape))
        }
        Plan::Action(action) => panic!("{line} is {action:?}"),
    }
}

/// Returns the error for a command line that must be rejected.
pub(crate) fn expect_error(line: &str) -> String {
    let requests = requests(line);
    let request = requests.get(0);
    let planned = commands::find(&request).and_then(|record| record.plan(&request).map(|plan| format!("{plan:?}")));
    planned.expect_err(line).into_owned()
}

/// Encodes store results as a RESP2 reply in the given format.
pub(crate) fn encode_reply(shape: ReplyFormat, replies: Vec<Result<Reply, Error>>) -> String {
    let mut output = Output::new(Protocol::Resp2);
    let mut replies = replies.into_iter();
    reply::write(&mut output, shape, Now::at(1_000_000), || replies.next().unwrap());
    assert_eq!(replies.next(), None, "every store result is consumed");
    let length = output.len();
    String::from_utf8(output.copy_to_bytes(length).to_vec()).unwrap()
}
