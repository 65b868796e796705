//! Connects openraft to the store: proposes commits, applies committed entries and tracks the leadership.
//!
//! | Module | Contents |
//! |---|---|
//! | `applier` | Applies entries, and switches between leader and follower mode |
//! | `checksums` | Checksums of the store at checkpoints |
//! | `config` | A member's settings and openraft's configuration |
//! | `followers` | The follower state that openraft does not track |
//! | `heartbeats` | Quorum checks and quiescence |
//! | `leader` | Tracks the current leader |
//! | `levels` | Negotiates the feature level |
//! | `machine` | openraft's state machine |
//! | `proposer` | Proposes the leader's commits in overlapping batches |

pub(crate) mod applier;
mod checksums;
pub(crate) mod config;
pub(crate) mod followers;
pub(crate) mod heartbeats;
pub(crate) mod leader;
pub(crate) mod levels;
pub(crate) mod machine;
pub(crate) mod proposer;
