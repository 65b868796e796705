//! The read consistency levels of a cluster, and the `read` query parameter that selects one.

use std::fmt;
use std::str::FromStr;

use kvd_types::Revision;

use super::code::{BAD_HEADER, BAD_QUERY};
use super::problem::Problem;
use super::query::{Query, digits};

/// The consistency level of a read. A standalone server always returns the latest data.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Reads {
    /// `linearizable`: the read sees every write that was acknowledged before it started.
    #[default]
    Linearizable,
    /// `lease`: like `linearizable`, provided that the members' clocks run at the same rate.
    Lease,
    /// `local`, or a revision: the contacted member serves the read from its own data once it has reached this
    /// revision. The data may be stale.
    Local(Revision),
}

pub(super) const FIELD: &str = "read";

/// An error for an invalid read consistency level.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("expected linearizable, lease, local, or a minimum revision as a decimal number")]
pub struct UnknownRead;

impl FromStr for Reads {
    type Err = UnknownRead;

    fn from_str(text: &str) -> Result<Reads, UnknownRead> {
        match text {
            "linearizable" => Ok(Reads::Linearizable),
            "lease" => Ok(Reads::Lease),
            "local" => Ok(Reads::Local(Revision(0))),
            text => digits(text.as_bytes()).map(|revision| Reads::Local(Revision(revision))).ok_or(UnknownRead),
        }
    }
}

impl fmt::Display for Reads {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Reads::Linearizable => f.write_str("linearizable"),
            Reads::Lease => f.write_str("lease"),
            Reads::Local(Revision(0)) => f.write_str("local"),
            Reads::Local(revision) => revision.fmt(f),
        }
    }
}

impl Reads {
    /// Returns whether the contacted member serves the read without involving the leader.
    pub fn is_local(self) -> bool {
        matches!(self, Reads::Local(_))
    }
}

impl Query<'_> {
    /// Removes and parses the `read` parameter, if it is present.
    pub(super) fn take_reads(&mut self) -> Result<Option<Reads>, Problem> {
        let Some(text) = self.take(FIELD) else { return Ok(None) };
        let reads = String::from_utf8_lossy(&text).parse();
        reads.map(Some).map_err(|why: UnknownRead| Problem::new(BAD_QUERY, format!("`{FIELD}`: {why}")))
    }
}

/// Returns the error for a `read` parameter in a transaction, which reads at its own revision.
pub(super) fn refuse_in_transaction() -> Problem {
    Problem::new(BAD_HEADER, format!("a transaction reads at its own revision; omit either `{FIELD}` or Kvd-Tx"))
}
