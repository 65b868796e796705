//! Shared test support: real `kvd` processes, raw HTTP and RESP clients, an event stream reader, a simulated disk, and
//! checkers for consistency, durability and key history. Most functions panic on failure.
//!
//! ```no_run
//! use kvd_testkit::{RawConnection, Server};
//!
//! let server = Server::start();
//! let mut connection = RawConnection::open(server.address());
//! connection.send(b"GET /v1/keys/a HTTP/1.1\r\nHost: localhost\r\n\r\n");
//! assert_eq!(connection.read_response().status, 404);
//! ```

pub mod collections;
pub mod crash;
pub mod disk;
pub mod durability;
mod events;
mod faults;
pub mod history;
pub mod history_model;
mod machines;
mod mount;
mod nodes;
mod raw_http;
mod raw_resp;
mod redis_server;
mod scale;
mod server;
mod socket;
pub mod sweep;
mod terminal;

pub use events::{Block, EventStream};
pub use faults::{DiskCalls, Faults, Stall, set_clock_in};
pub use machines::{Machine, Network};
pub use mount::{Mount, not_tested, without_override};
pub use nodes::{Nodes, unique_peer_address};
pub use raw_http::{RawConnection, RawResponse};
pub use raw_resp::{RespConnection, RespReply, request as resp_request, run_script};
pub use redis_server::{Flavor, RedisServer};
pub use scale::scaled;
pub use server::{Launch, Server, binary, wait_for_exit};
pub use socket::Socket;
pub use terminal::{TerminalSession, on_terminal};
