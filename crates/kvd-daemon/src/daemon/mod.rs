//! Process management: finding, starting, querying and stopping local servers.
//!
//! | File in the data directory | Purpose |
//! |---|---|
//! | `kvd.pid` | the process ID; the lock on this file shows that the server is running |
//! | `kvd.ready` | the addresses and launch parameters as JSON, written once the server is ready |
//! | `kvd.last` | the ready file of the last persistent server, once that server has stopped |
//! | `kvd.admin.sock` | an owner-only socket that serves REST without tokens or TLS |
//! | `kvd.log` | the standard error of a background server |
//!
//! In-memory servers can share a directory. The second server's files are `kvd-2.pid` and so on.
//!
//! A server prints one startup line when it is ready, so the process that starts it need not poll or guess ports.

mod admin_client;
mod changed_settings;
mod continuity;
mod descriptors;
mod instance;
mod launch;
mod member;
mod own_settings;
mod pidfile;
mod preflight;
mod ready;
mod recorded_safeguards;
mod reload;
mod restart;
mod running;
mod safeguards;
mod selector;
mod sources;
mod start;
mod state;
mod status;
mod stop;
mod switch;

pub(crate) use continuity::check_continuity;
pub(crate) use descriptors::close_inherited;
pub(crate) use instance::{ANOTHER_DIR, Instance, open_log};
pub(crate) use launch::Launch;
pub(crate) use member::RunningServer;
pub(crate) use own_settings::OwnSettings;
pub(crate) use pidfile::PidFile;
pub(crate) use preflight::{PreflightArgs, preflight};
pub(crate) use ready::Ready;
pub(crate) use recorded_safeguards::check_safeguards;
pub(crate) use reload::{reload, reload_running};
pub(crate) use restart::restart;
pub(crate) use safeguards::Safeguards;
pub(crate) use selector::ServerSelector;
pub(crate) use sources::{Sources, is_from_file};
pub(crate) use start::{running_pid, start};
pub(crate) use state::address_conflict_hint;
pub(crate) use status::status;
pub(crate) use stop::{StopArgs, stop};
pub(crate) use switch::requested_file;
