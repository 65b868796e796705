//! Describes the files that a purge keeps although recovery no longer needs them, so that past states can be rebuilt.
//!
//! The state at a time needs a snapshot from before that time, and the journal after the snapshot. Files are therefore
//! removed one snapshot at a time, oldest first, when the next snapshot is old enough or the disk space runs low.

use kvd_types::Revision;

/// Specifies which files to keep in addition to those that recovery needs.
#[derive(Clone, Copy, Debug)]
pub struct Retention {
    /// The time of the oldest state to keep, in ms since the Unix epoch.
    pub since_ms: u64,
    /// No additional file is kept while the disk has less free space than this.
    pub free_bytes_min: u64,
}

/// The oldest data that must stay regardless of retention.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Needed {
    pub(super) snapshot: Revision,
    /// The revision after which all commits must stay.
    pub(super) after: Revision,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Retained {
    /// The oldest snapshot and commit that the last purge had to keep.
    pub(super) needed: Needed,
    /// The size of the snapshot that is being written or awaits its purge.
    pub(super) unpurged_bytes: u64,
    /// The size of the newest intact snapshot at the last purge or at startup, or 0 if there was none.
    pub(super) newest_bytes: u64,
    pub(super) retention: Option<Retention>,
    /// Set while files are kept only for retention: what is needed without it, and the value of
    /// [`Retention::since_ms`] at which the oldest of those files can be removed.
    pub(super) delayed: Option<(Needed, u64)>,
}
