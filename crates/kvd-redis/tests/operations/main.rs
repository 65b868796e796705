//! Tests of the commands on collections, with examples and with seeded random requests.
//!
//! The tests in `against_redis` need a Redis server, so `make test-commands` runs them.

mod against_redis;
mod bits;
mod families;
mod generator;
mod hashes;
mod hyperloglogs;
mod lists;
mod reply;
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

fn show(request: &Request) -> String {
    request.iter().map(|argument| format!("\"{}\"", argument.escape_ascii())).collect::<Vec<_>>().join(" ")
}
