//! Black-box tests of the REST protocol that docs/rest.md specifies. Each file covers one area.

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
mod queues;
mod ranges;
mod roundtrips;
mod routes;
mod small_requests;
mod strategies;
mod support;
mod transactions;
mod watch;
