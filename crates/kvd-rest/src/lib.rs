//! The REST protocol, as specified in docs/rest.md. The server and the client share this crate, so they always agree on the
//! protocol. It does no I/O. Besides encoding and decoding, it has the operations on members, which the engine runs.
//!
//! `small_request` frames small requests, and `plain_get` is the fast path for the most frequent ones.
//! `request` parses requests, and `response` and `problem` build responses. `body` defines the JSON and CBOR bodies.
//! `collections` defines and reads members, and `member_writes` changes them. `redis` carries Redis commands.
//! `watch`, `export` and `import` implement the streaming routes. `authorization` parses credentials, `origin` blocks
//! cross-site browser requests, `cors` serves the allowed ones, and `caching` sets `Cache-Control`. `console` recognizes
//! requests for the web console.
//!
//! This crate is internal to kvd. Only the items that `kvd-client` exports are stable.

pub mod access;
#[warn(missing_docs)]
pub mod activity;
pub mod authorization;
#[warn(missing_docs)]
pub mod body;
pub mod caching;
pub mod clients;
pub mod code;
pub mod collections;
pub mod condition;
mod consistency;
pub mod console;
pub mod copies;
pub mod cors;
pub mod database;
mod error_mapping;
mod etag;
pub mod export;
pub mod functions;
mod head;
mod header_lines;
pub mod headers;
pub mod history;
pub mod import;
pub mod member_writes;
pub mod metrics;
mod negotiate;
pub mod openapi;
pub mod origin;
pub mod partitions;
pub mod path;
pub mod plain_get;
pub mod problem;
pub mod query;
pub mod query_encoding;
pub mod queue;
mod range;
pub mod reads;
pub mod redis;
pub mod request;
pub mod response;
mod route_path;
pub mod settings;
mod single_key;
pub mod small_request;
mod store;
pub mod transaction;
pub mod ttl;
pub mod watch;
