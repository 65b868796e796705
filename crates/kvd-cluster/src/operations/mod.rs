//! The operations of a running member. Each module adds methods to [`Cluster`](crate::Cluster).
//!
//! | Module | Contents |
//! |---|---|
//! | `acknowledgements` | Counts the followers that have stored an entry |
//! | `catch_up` | Replaces a follower's store with the leader's snapshot |
//! | `changes` | Leadership transfers, and changes of replicated entries and of the placement |
//! | `compaction` | Log compaction |
//! | `forwarded` | Confines the changes of a forwarded request to its term |
//! | `leases` | Pauses the read leases, and reports on them |
//! | `read_quorum` | Confirms reads without a lock |
//! | `records` | The records of cross-partition writes |
//! | `requests` | Handles the requests of other members |

mod acknowledgements;
mod catch_up;
mod changes;
mod compaction;
pub(crate) mod forwarded;
mod leases;
pub(crate) mod read_quorum;
pub(crate) mod records;
pub(crate) mod requests;
