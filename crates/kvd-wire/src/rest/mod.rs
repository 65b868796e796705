//! The REST protocol. `request` reads what a client asks, `response` and `problem` write what it is told, `body` holds the
//! bodies of both directions, `watch` writes commits as events, `export` and `import`
//! whole stores as files, `authorization` reads who asks, `origin` keeps browsers of other sites out, `caching` tells caches what
//! they may keep.
//! docs/rest.md is the contract in words.

pub mod authorization;
pub mod body;
pub mod caching;
pub mod code;
pub mod condition;
pub mod database;
mod etag;
pub mod export;
mod head;
pub mod history;
pub mod import;
mod metrics;
mod negotiate;
mod one_key;
pub mod openapi;
pub mod origin;
pub mod partitions;
pub mod path;
pub mod plain_get;
pub mod problem;
pub mod query;
mod range;
pub mod reads;
mod refuse;
pub mod request;
pub mod response;
mod route_path;
mod routes;
mod store;
pub mod transaction;
pub mod ttl;
pub mod watch;
