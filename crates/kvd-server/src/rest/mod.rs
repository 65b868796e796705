//! The REST protocol. `kvd-rest` parses requests and formats responses, and this module connects them to the store.
//!
//! | Module | Purpose |
//! |---|---|
//! | `connection`, `socket` | The I/O loop, which switches between `direct` and hyper |
//! | `direct`, `turn`, `heads` | Small requests that have arrived completely, and their responses |
//! | `gets` | The fast path for plain GETs |
//! | `command_group` | Consecutive commands that can start at once |
//! | `edge` | The requests that hyper has parsed |
//! | `dispatch` | The entry point that accepts every request, from clients and from other nodes |
//! | `proxy`, `shared_stream` | Proxying from a follower to the leader |
//! | `keys` | Commands and transactions |
//! | `lists`, `waiting`, `interruption` | Job queues: moving and acknowledging elements, and waiting for them |
//! | `streams`, `watch`, `merged_watch`, `export`, `channel_body` | Watches and exports |
//! | `redis`, `subscription` | Redis commands, and the messages of channels |
//! | `import` | Imports |
//! | `functions` | The libraries of Redis functions |
//! | `increment` | The increment of a member, which calls a Redis command |
//! | `admin`, `activity` | Status and administration, and the recent activity and the clients of any member |
//! | `totals` | The statistics of all members |
//! | `console` | The files of the web console |
//! | `timing`, `held_gets` | Timing requests, and a cluster's plain GETs |
//! | `service`, `client`, `body` | The state of a worker and of a connection, and bodies |

mod activity;
mod admin;
mod body;
mod channel_body;
mod client;
mod command_group;
mod connection;
mod console;
mod direct;
mod dispatch;
mod edge;
mod export;
pub(crate) mod functions;
mod gets;
mod heads;
mod held_gets;
mod import;
mod increment;
mod interruption;
mod keys;
mod lists;
mod merged_watch;
mod proxy;
mod redis;
mod service;
mod shared_stream;
mod socket;
mod streams;
mod subscription;
mod timing;
mod totals;
mod turn;
mod waiting;
mod watch;

pub(crate) use self::connection::serve;
pub(crate) use self::dispatch::serve_forwarded;
pub(crate) use self::service::Service;
