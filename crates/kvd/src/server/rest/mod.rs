//! The REST server: connection handling and request dispatch. `kvd-wire` parses requests and formats responses, and
//! `execute` runs commands on the store.
//!
//! | Module | Purpose |
//! |---|---|
//! | `connection` | The I/O loop, which switches between the fast path and hyper |
//! | `gets` | The fast path for plain GETs |
//! | `proxy` | Proxying from a follower to the leader |
//! | `session` | All other requests, served through hyper |
//! | `admin` | Status and administration endpoints |
//! | `routed` | Request routing in a partitioned store |
//! | `socket` | The socket shared by the fast path and hyper |

mod admin;
mod connection;
mod gets;
mod proxy;
pub(super) mod routed;
mod session;
mod socket;

pub(super) use connection::serve;
pub(super) use proxy::Upstream;
pub(super) use session::Session;
