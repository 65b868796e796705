//! The Redis protocol (RESP). `kvd-resp` parses requests and formats replies, and this module connects them to the store. Each
//! module uses only those below it in this table.
//!
//! | Module | Purpose |
//! |---|---|
//! | `connection`, `proxy` | The I/O loop of a client, and proxying from a follower to the leader |
//! | `rediscovery` | Making a Sentinel client find the next leader |
//! | `socket` | A client's socket, with the backlog of a long pipeline |
//! | `batch` | Running the requests that a node has forwarded to a partition |
//! | `http`, `subscriber` | Running the commands of a request to `/v1/redis`, and the subscriptions of an HTTP client |
//! | `pipeline` | The request loop, which all of the above use |
//! | `route` | The slow path, which decides whether a request runs here |
//! | `forward` | Sending requests to partitions, and merging their replies |
//! | `commands` | Commands that are more than one store command, and connection and server commands |
//! | `chunk`, `gets` | Executing consecutive store commands, and the GET fast path |
//! | `execute`, `planning` | Executing one store command that may be long or may wait, and planning a large request |
//! | `stopwatch` | Timing the requests of a pipeline |
//! | `session` | A client's state and its buffered replies, without I/O |
//! | `service`, `jobs` | The state of a worker, and scripts and other procedures |
//! | `common` | The server commands that connections and jobs share |
//! | `info`, `settings`, `slow_log`, `pages`, `cursors`, `access` | INFO, CONFIG, SLOWLOG, scans, and what a command accesses |
//! | `long_run` | Admitting a command to a blocking thread |
//! | `shared`, `shared_cores`, `clients`, `monitor`, `traffic`, `statistics`, `scripts` | The state that all threads share |

mod access;
mod batch;
mod chunk;
mod clients;
mod commands;
mod common;
mod connection;
mod cursors;
mod execute;
mod forward;
mod gets;
pub(crate) mod http;
mod info;
mod jobs;
mod long_run;
mod monitor;
mod pages;
mod pipeline;
mod planning;
mod proxy;
mod rediscovery;
mod route;
mod scripts;
mod service;
mod session;
mod settings;
mod shared;
mod shared_cores;
mod slow_log;
mod socket;
mod statistics;
mod stopwatch;
mod subscriber;
mod traffic;

use std::rc::Rc;
use std::sync::Arc;

pub(crate) use self::connection::serve;
pub(crate) use self::info::REDIS_VERSION;
pub(crate) use self::service::Service;
pub(crate) use self::session::login::{Login, client_credentials};
pub(crate) use self::shared::Shared;
pub(crate) use self::subscriber::Subscriber;
use crate::state::WorkerState;

/// Creates a worker's service.
pub(crate) fn service(worker: &Rc<WorkerState>, shared: Arc<Shared>) -> Service {
    Service::new(worker, shared, |service, store, batch, plans| Box::pin(batch::run(service, store, batch, plans)))
}
