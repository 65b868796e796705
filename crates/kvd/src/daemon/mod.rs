//! A server as a process that other processes find, wait for, ask and end.
//!
//! | file in the data directory | what it is |
//! |---|---|
//! | `kvd.pid` | the server's process id; locked for the server's life, which is what counts |
//! | `kvd.ready` | where it serves, and how it was started, as JSON; written when it is ready |
//! | `kvd.admin.sock` | a socket for its owner, where REST is spoken whatever the addresses ask of clients |
//! | `kvd.log` | standard error of a server in the background |
//!
//! Servers that keep nothing on disk may share a directory: the second one's files are `kvd-2.pid` and so on.
//!
//! Whoever starts a server reads the one line that it prints when it serves: no port to guess, nothing to ask again and again.
//! Knows nothing of the data.

mod ask;
mod home;
mod launch;
mod member;
mod pidfile;
mod ready;
mod reload;
mod restart;
mod running;
mod sources;
mod start;
mod status;
mod stop;
mod which;

pub(crate) use home::{ANOTHER_DIR, Home, open_log, quoted};
pub(crate) use launch::Launch;
pub(crate) use member::{CLUSTER, Running};
pub(crate) use pidfile::PidFile;
pub(crate) use ready::Ready;
pub(crate) use reload::{reload, reload_running};
pub(crate) use restart::restart;
pub(crate) use running::in_the_way;
pub(crate) use sources::Sources;
pub(crate) use start::start;
pub(crate) use status::status;
pub(crate) use stop::stop;
pub(crate) use which::Which;
