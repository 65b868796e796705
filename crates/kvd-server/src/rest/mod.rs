//! The REST protocol. `kvd-rest` parses requests and formats responses, and this module connects them to the store.
//!
//! | Module | Purpose |
//! |---|---|
//! | `connection`, `socket` | The I/O loop, which switches between the fast path and hyper |
//! | `gets` | The fast path for plain GETs |
//! | `edge` | CORS and the encoding of queries, which the client's own server applies |
//! | `dispatch` | The entry point of all other requests, from clients and from other nodes |
//! | `proxy`, `shared_stream` | Proxying from a follower to the leader |
//! | `keys` | Commands and transactions |
//! | `lists`, `waiting`, `interruption` | Job queues: moving and acknowledging elements, and waiting for them |
//! | `streams`, `watch`, `merged_watch`, `export`, `channel_body` | Watches and exports |
//! | `redis`, `subscription` | Redis commands, and the messages of channels |
//! | `import` | Imports |
//! | `increment` | The increment of a member, which calls a Redis command |
//! | `admin`, `activity` | Status and administration, and the recent activity and the clients of any member |
//! | `console` | The files of the web console |
//! | `timing`, `held_gets` | Timing requests, and a cluster's plain GETs |
//! | `service`, `client`, `body` | The state of a worker and of a connection, and bodies |

mod activity;
mod admin;
mod body;
mod channel_body;
mod client;
mod connection;
mod console;
mod dispatch;
mod edge;
mod export;
mod gets;
mod held_gets;
mod import;
mod increment;
mod interruption;
mod keys;
mod lists;
mod merged_watch;
mod proxy;
mod puts;
mod redis;
mod service;
mod shared_stream;
mod socket;
mod streams;
mod subscription;
mod timing;
mod waiting;
mod watch;

pub(crate) use self::connection::serve;
pub(crate) use self::dispatch::serve_forwarded;
pub(crate) use self::service::Service;
