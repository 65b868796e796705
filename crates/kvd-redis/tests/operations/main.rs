//! Tests of the commands on collections, with examples and with seeded random requests.
//!
//! The tests in `against_redis` and `round_trips` need other servers, so `make test-commands` runs them.

mod against_redis;
mod bits;
mod dumps;
mod families;
mod generator;
mod hashes;
mod hyperloglogs;
mod lists;
mod reply;
mod round_trips;
mod servers;
mod sets;
mod sorted_sets;
mod store;
mod streams;
mod without_redis;

use crate::reply::Reply;

/// A command's name and arguments.
type Request = Vec<Vec<u8>>;

/// Something that executes requests.
trait Target {
    fn call(&mut self, request: &Request) -> Reply;

    /// Returns the keyspace notifications since the last call, as `key event`.
    fn take_events(&mut self) -> Vec<String>;
}

/// Splits a line into arguments at spaces.
fn words(line: &str) -> Request {
    line.split(' ').map(|word| word.as_bytes().to_vec()).collect()
}

/// Returns the name of a request's command in upper case.
fn name_of(request: &Request) -> String {
    String::from_utf8_lossy(&request[0]).to_uppercase()
}

fn has_word(request: &Request, word: &str) -> bool {
    request.iter().any(|argument| argument.eq_ignore_ascii_case(word.as_bytes()))
}

fn from_hex(hex: &str) -> Vec<u8> {
    (0..hex.len())
        .step_by(2)
        .map(|at| u8::from_str_radix(&hex[at..at + 2], 16).expect("the text is hexadecimal"))
        .collect()
}

/// Returns the request that reads the whole of a key, given the reply to TYPE.
fn read_all(key: &str, kind: &Reply) -> Option<Request> {
    Some(words(&match &kind.to_string()[..] {
        "+string" => format!("GET {key}"),
        "+hash" => format!("HGETALL {key}"),
        "+set" => format!("SMEMBERS {key}"),
        "+list" => format!("LRANGE {key} 0 -1"),
        "+zset" => format!("ZRANGE {key} 0 -1 WITHSCORES"),
        "+stream" => format!("XINFO STREAM {key} FULL COUNT 0"),
        _ => return None,
    }))
}

fn show(request: &Request) -> String {
    request.iter().map(|argument| format!("\"{}\"", argument.escape_ascii())).collect::<Vec<_>>().join(" ")
}
