//! The revisions that recovery skipped, which a resuming watch passes over.

use kvd_journal::Jump;
use kvd_types::Revision;

/// The unused revisions just before the first commit after startup.
#[derive(Default)]
pub(super) struct Skipped {
    /// The first revision of each skipped range. A watch that asks for one of these revisions continues at `to`.
    from: Vec<Revision>,
    to: Revision,
}

impl Skipped {
    /// Collects the adjacent ranges of skipped revisions that end at `to`. There are several if the store restarted
    /// without a commit in between.
    pub(super) fn new(jumps: &[Jump], to: Revision) -> Skipped {
        let mut from: Vec<Revision> = Vec::new();
        for jump in jumps.iter().rev() {
            if after(jump.to) != *from.last().unwrap_or(&to) {
                break;
            }
            from.push(after(jump.from));
        }
        Skipped { from, to }
    }

    /// Returns the revision at which a watch continues: `to` if `wanted` starts a skipped range, and `wanted`
    /// otherwise.
    pub(super) fn pass(&self, wanted: Revision) -> Revision {
        if self.from.contains(&wanted) { self.to } else { wanted }
    }
}

fn after(revision: Revision) -> Revision {
    Revision(revision.0 + 1)
}
