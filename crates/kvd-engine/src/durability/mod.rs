//! The journal, snapshots and recovery, for standalone stores and cluster members.

mod appends;
pub(crate) mod checksum;
pub(crate) mod disk_budget;
mod disk_usage;
pub(crate) mod flusher;
pub(crate) mod journal;
pub(crate) mod load;
pub(crate) mod member;
pub(crate) mod pause;
pub(crate) mod recover;
pub(crate) mod replicated_log;
pub(crate) mod schedule;
pub(crate) mod snapshot;
pub(crate) mod space;
mod watch_backlog;
