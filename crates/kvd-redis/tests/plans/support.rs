//! Helpers that plan requests and encode replies for the tests.

use bytes::{Buf, BytesMut};
use kvd_redis::reply::{self, ReplyFormat};
use kvd_redis::{Commands, Plan};
use kvd_resp::encode::{Output, Protocol};
use kvd_resp::parse::{Parser, Requests};
use kvd_types::{Command, Error, Limits, Now, Reply};

/// Parses a space-separated command into a list with one request. `_` denotes an empty argument.
pub(crate) fn requests(line: &str) -> Requests {
    let words: Vec<&str> = line.split(' ').map(|word| if word == "_" { "" } else { word }).collect();
    let mut input = BytesMut::from(format!("*{}\r\n", words.len()).as_bytes());
    for word in words {
        input.extend_from_slice(format!("${}\r\n{word}\r\n", word.len()).as_bytes());
    }

    let mut parser = Parser::new(&Limits::DEFAULT);
    let mut requests = Requests::default();
    assert_eq!(parser.parse(&input, 2), Ok(true));
    parser.take(&mut input, &mut requests);

    assert_eq!((requests.len(), input.len()), (1, 0));
    requests
}

/// Returns the store commands and reply format for a command line, or its error.
pub(crate) fn data(line: &str) -> Result<(Vec<Command<'static>>, ReplyFormat), String> {
    let requests = requests(line);
    let request = requests.get(0);
    let spec = kvd_redis::find(&request).map_err(|error| error.into_owned())?;
    match spec.plan(&request).map_err(|error| error.into_owned())? {
        Plan::Get(key) => Ok((vec![Command::Get { key: key.into_owned() }], ReplyFormat::Value)),
        Plan::Data(Commands::One(command), format) => Ok((vec![command.into_owned()], format)),
        Plan::Data(Commands::Several(commands), format) => {
            Ok((commands.into_iter().map(Command::into_owned).collect(), format))
        }
        Plan::Action(action) => panic!("{line} is {action:?}"),
    }
}

/// Returns the error for a command line that must be rejected.
pub(crate) fn expect_error(line: &str) -> String {
    let requests = requests(line);
    let request = requests.get(0);
    let planned = kvd_redis::find(&request).and_then(|spec| spec.plan(&request).map(|plan| format!("{plan:?}")));
    planned.expect_err(line).into_owned()
}

/// Encodes store results as a RESP2 reply in the given format.
pub(crate) fn encode_reply(format: ReplyFormat, replies: Vec<Result<Reply, Error>>) -> String {
    let mut output = Output::new(Protocol::Resp2);
    let mut replies = replies.into_iter();
    reply::write(&mut output, format, Now::at(1_000_000), || replies.next().unwrap());
    assert_eq!(replies.next(), None, "every store result is consumed");

    let length = output.len();
    String::from_utf8(output.copy_to_bytes(length).to_vec()).unwrap()
}
