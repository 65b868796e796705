//! Identifies the history to which a revision belongs.
//!
//! A store whose files are replaced by an older copy assigns its later revisions again. A *timeline* is a run of commits with a
//! random ID, which begins when a standalone server starts or a member becomes the leader. A revision together with its
//! timeline therefore names one commit.

use kvd_types::Revision;

/// The number of timelines that are remembered.
const TIMELINES_MAX: usize = 1_024;

/// Consecutive timelines, oldest first. Each has the revision that precedes its first commit, and its ID.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Timelines(pub Vec<(u64, u32)>);

impl Timelines {
    /// Starts a timeline for the commits that follow `after`.
    pub(crate) fn begin(&mut self, after: Revision, id: u32) {
        if self.0.len() == TIMELINES_MAX {
            self.0.remove(0);
        }
        self.0.push((after.0, id));
    }

    /// Returns the timelines of `revision` and of all later revisions.
    pub(crate) fn since(&self, revision: Revision) -> Timelines {
        Timelines(self.0[self.index_of(revision)..].to_vec())
    }

    /// Returns the index of the timeline that made `revision`, or of the oldest one if that is not known.
    fn index_of(&self, revision: Revision) -> usize {
        self.0.partition_point(|(after, _)| *after < revision.0).saturating_sub(1)
    }

    /// Returns the ID of a timeline that contains `revision`.
    pub fn id_at(&self, revision: Revision) -> Option<u32> {
        self.0.get(self.index_of(revision)).map(|(_, id)| *id)
    }

    /// Returns whether `revision` was seen in a history that differs from this one. That cannot be detected for a revision from
    /// before the oldest timeline.
    pub fn has_forked(&self, revision: Revision, id: u32) -> bool {
        let is_known = self.0.first().is_some_and(|(after, _)| *after < revision.0);
        is_known && self.id_at(revision) != Some(id) && !self.0.contains(&(revision.0, id))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fork_is_detected_only_in_known_timelines() {
        let timelines = Timelines(vec![(100, 1), (120, 2), (120, 3)]);

        for (revision, id, has_forked) in
            [(100, 9, false), (101, 9, true), (120, 1, false), (120, 2, false), (121, 1, true), (121, 3, false)]
        {
            assert_eq!(timelines.has_forked(Revision(revision), id), has_forked, "{revision}.{id}");
        }
        for revision in [0, 100, 101, 120, 121].map(Revision) {
            assert!(!timelines.has_forked(revision, timelines.id_at(revision).unwrap()));
        }
    }
}
