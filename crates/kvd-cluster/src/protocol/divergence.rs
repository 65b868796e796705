//! Detects a log that contradicts the leader's log.
//!
//! Raft assumes that a member never forgets what it has synced. A directory that was restored from a copy breaks that assumption:
//! it can help to elect a leader that lacks committed entries, or a second leader for a term. openraft checks for neither.

use crate::protocol::control::{LeadershipStart, LogPosition};
use crate::protocol::halt::Halt;

/// Checks that a log can contain both `committed`, this member's newest committed entry, and `entry`, which the leader has.
///
/// Terms never decrease within a log. By the log matching property, two logs that agree on `committed` agree on every earlier
/// entry, and the leader cannot replicate anything beyond `committed` without naming its own entry at that index.
pub(crate) fn check_entry(committed: LogPosition, entry: LogPosition) -> Result<(), Halt> {
    let is_too_new = entry.index <= committed.index && entry.term > committed.term;
    let is_too_old = entry.index >= committed.index && entry.term < committed.term;
    if is_too_new || is_too_old { Err(contradiction(committed, entry)) } else { Ok(()) }
}

/// Checks that a log can contain both `committed` and `end`, the leader's last entry of a term. Snapshots list such
/// entries in place of the log.
pub(crate) fn check_term_end(committed: LogPosition, end: LogPosition) -> Result<(), Halt> {
    if end.term == committed.term && end.index < committed.index {
        return Err(contradiction(committed, end));
    }
    check_entry(committed, end)
}

/// Checks that the newest leadership in this member's log matches the newest leadership known to a new leader. An older
/// leadership on the leader's side is not a conflict, because the leader may not have applied all entries yet.
pub(crate) fn check_opening(local: Option<LeadershipStart>, on_leader: Option<LeadershipStart>) -> Result<(), Halt> {
    match local.zip(on_leader) {
        Some((local, on_leader)) if on_leader.index >= local.index && on_leader != local => {
            Err(Halt::Diverged(format!(
                "its log entries from index {} onward were written by a leader other than the cluster's leader",
                local.index
            )))
        }
        _ => Ok(()),
    }
}

fn contradiction(committed: LogPosition, entry: LogPosition) -> Halt {
    Halt::Diverged(format!(
        "it has committed entry {} of term {}, which is missing from the leader's log (the leader has entry {} of \
         term {})",
        committed.index, committed.term, entry.index, entry.term
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_entries_that_cannot_share_a_log_contradict_each_other() {
        let at = |term, index| LogPosition { term, index };
        for (entry, fits) in [
            (at(3, 20), true),
            (at(2, 10), true),
            (at(3, 10), true),
            (at(4, 21), true),
            (at(4, 20), false),
            (at(4, 10), false),
            (at(2, 20), false),
            (at(2, 30), false),
        ] {
            assert_eq!(check_entry(at(3, 20), entry).is_ok(), fits, "{entry:?}");
        }

        assert!(check_term_end(at(3, 20), at(3, 19)).is_err());
        assert_eq!(check_term_end(at(3, 20), at(3, 20)), Ok(()));
    }
}
