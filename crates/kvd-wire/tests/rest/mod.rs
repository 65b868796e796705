//! The REST contract of docs/rest.md, from the outside: each file holds one of its promises.

mod answers;
mod batches;
mod conditions;
mod databases;
mod files;
mod history;
mod hostile;
mod keys;
mod lists;
mod one_key;
mod openapi;
mod origin;
mod plain_gets;
mod problems;
mod ranges;
mod roundtrips;
mod routes;
mod strategies;
mod support;
mod transactions;
mod watch;
