//! The commit protocol: ordering, visibility, replication hooks and the change feed.

mod access;
pub(crate) mod apply;
pub(crate) mod change_feed;
pub(crate) mod cleanup;
pub(crate) mod clocks;
pub(crate) mod discard;
pub(crate) mod faulty_steps;
pub(crate) mod history_range;
pub(crate) mod large_delete;
pub(crate) mod last_attempt;
pub(crate) mod mutation;
pub(crate) mod pass;
pub(crate) mod position;
mod preconditions;
pub(crate) mod protocol;
pub(crate) mod queue;
pub(crate) mod recent_strings;
pub(crate) mod sequencer;
pub(crate) mod string_delta;
pub(crate) mod timelines;
pub(crate) mod visibility;
pub(crate) mod waiting;
pub(crate) mod watch;

/// The most writes in one [pass].
pub(crate) const WRITES_MAX: usize = 16;
