//! Helpers that parse RESP requests for the tests.

use bytes::BytesMut;
use kvd_resp::parse::{Parser, ProtocolError, Requests};
use kvd_types::Limits;

/// Returns limits that are small enough for tests to reach.
pub(crate) fn limits() -> Limits {
    Limits { key_bytes_max: 100, value_bytes_max: 100_000, batch_bytes_max: 200_000, ..Limits::DEFAULT }
}

/// Feeds `pieces` to a parser one at a time. Returns the arguments of all complete requests, and any protocol error.
pub(crate) fn read(pieces: &[&[u8]]) -> (Vec<Vec<Vec<u8>>>, Option<ProtocolError>) {
    let mut parser = Parser::new(&limits());
    let mut input = BytesMut::new();
    let mut requests = Requests::default();
    let mut arguments = Vec::new();

    for piece in pieces {
        let mut piece = *piece;
        while !piece.is_empty() {
            // Like the server's read loop, fill a pending large argument before the input buffer.
            match parser.large() {
                Some(mut rest) => {
                    use bytes::BufMut;
                    let len = piece.len().min(rest.remaining_mut());
                    rest.put_slice(&piece[..len]);
                    piece = &piece[len..];
                }
                None => {
                    input.extend_from_slice(piece);
                    piece = &[];
                }
            }

            loop {
                let parsed = parser.parse(&input, 3);
                parser.take(&mut input, &mut requests);
                arguments
                    .extend(requests.iter().map(|request| request.from(0).map(<[u8]>::to_vec).collect::<Vec<_>>()));
                requests.clear();
                match parsed {
                    Ok(true) => break,
                    Ok(false) => {}
                    Err(error) => return (arguments, Some(error)),
                }
            }
        }
    }
    (arguments, None)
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
