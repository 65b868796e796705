//! Groups deleting commits into the deletions that a user would recognize, in bounded memory.
//!
//! This is single-linkage clustering with a constraint. Two deletions are linked if they have keys of the same family and are
//! at most a second apart. The shortest links are joined first, so the batches of one deletion join each other before they join
//! routine deletions. A link is skipped if no target would have the keys of both sides, or if it would join a large burst of
//! commits to a series of far smaller ones.
//!
//! The deletions that remain small are grouped once more, regardless of their families. That finds a deletion of unrelated keys.

use std::collections::HashMap;

use super::deletion::Deletion;
use super::family::Family;

/// The longest pause within a deletion.
const GAP_MS: u64 = 1_000;

/// The longest pause between commits that a client sends without waiting.
const BURST_GAP_MS: u64 = 100;

/// The number of deletions that a buffer holds. When it is full, at most half of them stay.
const BUFFERED_MAX: usize = 4_096;

/// Receives the deletions of single commits in the order of their positions, and reports those that are worth listing.
#[derive(Default)]
pub(super) struct Grouping {
    by_family: Vec<Deletion>,
    unrelated: Vec<Deletion>,
}

impl Grouping {
    pub(super) fn add(&mut self, deletion: Deletion, report: &mut dyn FnMut(Deletion)) {
        self.by_family.push(deletion);
        if self.by_family.len() >= BUFFERED_MAX {
            self.drain(false, report);
        }
    }

    pub(super) fn finish(mut self, report: &mut dyn FnMut(Deletion)) {
        self.drain(true, report);
    }

    fn drain(&mut self, is_end: bool, report: &mut dyn FnMut(Deletion)) {
        for mut deletion in take_oldest(&mut self.by_family, is_end) {
            if deletion.is_large() || deletion.is_remainder {
                report(deletion);
            } else {
                deletion.families = vec![Family::MIXED];
                self.unrelated.push(deletion);
            }
        }

        if is_end || self.unrelated.len() >= BUFFERED_MAX {
            for deletion in take_oldest(&mut self.unrelated, is_end).into_iter().filter(Deletion::is_large) {
                report(deletion);
            }
        }
    }
}

/// Groups the deletions in a buffer, and removes the oldest groups, or all of them at the end.
fn take_oldest(buffer: &mut Vec<Deletion>, is_end: bool) -> Vec<Deletion> {
    *buffer = group(std::mem::take(buffer), is_end);
    buffer.sort_by_key(|deletion| deletion.end);

    let kept = if is_end { 0 } else { BUFFERED_MAX / 2 };
    buffer.drain(..buffer.len().saturating_sub(kept)).collect()
}

/// A pair of deletions that may belong together, as indexes into a buffer.
struct Link {
    earlier: usize,
    later: usize,
    /// The distance in positions.
    gap: u64,
    is_pause: bool,
}

/// Links each deletion to the previous one of each of its families. `deletions` must be sorted by their start.
fn links(deletions: &[Deletion]) -> Vec<Link> {
    let mut links = Vec::new();
    let mut previous: HashMap<Family, usize> = HashMap::new();

    for (later, deletion) in deletions.iter().enumerate() {
        for family in &deletion.families {
            let Some(earlier) = previous.insert(*family, later) else { continue };
            let gap = deletion.start.saturating_sub(deletions[earlier].end);
            let gap_ms = deletion.start_ms.saturating_sub(deletions[earlier].end_ms);
            if gap_ms <= GAP_MS {
                links.push(Link { earlier, later, gap, is_pause: gap_ms > BURST_GAP_MS });
            }
        }
    }
    links
}

fn group(mut deletions: Vec<Deletion>, is_end: bool) -> Vec<Deletion> {
    deletions.sort_by_key(|deletion| deletion.start);
    let now_ms = deletions.iter().map(|deletion| deletion.end_ms).max().unwrap_or(0);
    let mut links = links(&deletions);
    links.sort_by_key(|link| (link.is_pause, link.gap, std::cmp::Reverse(link.later)));

    let mut groups =
        Groups { parents: (0..deletions.len()).collect(), roots: deletions.into_iter().map(Some).collect() };
    // A single small burst can be a short batch of a large deletion. The first round shows whether it belongs to a series.
    for pauses_in_series in [0, 1] {
        for link in &links {
            let earlier = groups.root(link.earlier);
            let later = groups.root(link.later);
            let first = groups.get(earlier);
            let second = groups.get(later);

            // The next commits of a deletion that is still running can have newer keys, which rule out the link.
            let must_wait = !is_end && second.end_ms + BURST_GAP_MS >= now_ms;
            let is_routine =
                |small: &Deletion, large| small.pauses >= pauses_in_series && small.has_smaller_bursts(large);
            let is_skipped = link.is_pause && (must_wait || is_routine(first, second) || is_routine(second, first));
            if earlier != later && !is_skipped && first.shares_target(second) {
                groups.join(earlier, later);
                groups.get_mut(earlier).pauses += u64::from(link.is_pause);
            }
        }
    }

    for link in links.iter().filter(|link| !link.is_pause) {
        let earlier = groups.root(link.earlier);
        let later = groups.root(link.later);
        for (large, other) in [(earlier, later), (later, earlier)] {
            if large != other && groups.get(large).is_large() {
                groups.get_mut(other).is_remainder = true;
            }
        }
    }

    // On a busy server, the first commits of a deletion can look like routine deletions, and be too few to be listed.
    for link in &links {
        let earlier = groups.root(link.earlier);
        let later = groups.root(link.later);
        let first = groups.get(earlier);
        let second = groups.get(later);
        if !first.is_large() && first.end > second.created {
            groups.get_mut(later).possible_start = second.possible_start.min(first.start);
        }
    }

    groups.roots.into_iter().flatten().collect()
}

/// A union-find structure. The root of each set holds the set's combined deletion.
struct Groups {
    parents: Vec<usize>,
    roots: Vec<Option<Deletion>>,
}

impl Groups {
    fn root(&mut self, mut index: usize) -> usize {
        while self.parents[index] != index {
            self.parents[index] = self.parents[self.parents[index]];
            index = self.parents[index];
        }
        index
    }

    fn get(&self, root: usize) -> &Deletion {
        self.roots[root].as_ref().expect("a root has a deletion")
    }

    fn get_mut(&mut self, root: usize) -> &mut Deletion {
        self.roots[root].as_mut().expect("a root has a deletion")
    }

    fn join(&mut self, root: usize, other_root: usize) {
        let other = self.roots[other_root].take().expect("a root has a deletion");
        self.get_mut(root).absorb(other);
        self.parents[other_root] = root;
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use kvd_types::{Effect, Key, Reason};

    use super::super::creations::Creations;
    use super::*;

    /// The journal of a standalone server, in which each commit takes a millisecond.
    struct Journal {
        revision: u64,
        time_ms: u64,
        creations: Creations,
        grouping: Grouping,
        reported: Vec<Deletion>,
    }

    fn names(prefix: &str, numbers: std::ops::Range<usize>) -> Vec<String> {
        numbers.map(|number| format!("{prefix}{number}")).collect()
    }

    impl Journal {
        fn new() -> Journal {
            let creations = Creations::new(100_000);
            Journal { revision: 0, time_ms: 0, creations, grouping: Grouping::default(), reported: Vec::new() }
        }

        fn commit(&mut self, names: &[String], effect: fn(Key<'static>) -> Effect<'static>) {
            let effects: Vec<_> =
                names.iter().map(|name| effect(Key::new(name.clone().into_bytes()).unwrap())).collect();
            self.revision += 1;
            self.time_ms += 1;

            if let Some(deletion) = Deletion::of(&effects, (self.revision, self.time_ms), &mut self.creations) {
                self.grouping.add(deletion, &mut |deletion| self.reported.push(deletion));
            }
            assert!(self.grouping.by_family.len().max(self.grouping.unrelated.len()) < BUFFERED_MAX);
        }

        fn set(&mut self, names: &[String]) {
            self.commit(names, |key| Effect::Put { key, value: Bytes::new(), content_type: None, expires_at_ms: None });
        }

        fn delete(&mut self, names: &[String], batch: usize) {
            for names in names.chunks(batch) {
                self.commit(names, |key| Effect::Delete { key, reason: Reason::Asked });
            }
        }

        /// Returns the description and the target of each reported deletion.
        fn listed(mut self) -> Vec<(String, u64)> {
            self.grouping.finish(&mut |deletion| self.reported.push(deletion));
            self.reported.sort_by_key(|deletion| deletion.start);
            let describe = |deletion: &Deletion| deletion.describe().replace(" in database 0", "").replace('"', "");
            self.reported.iter().map(|deletion| (describe(deletion), deletion.start - 1)).collect()
        }
    }

    #[test]
    fn routine_deletions_stay_separate_at_every_batch_size() {
        for routine_prefix in ["app:session:", "app:user:old"] {
            for batch in [1, 2, 1_000, 10_000] {
                let mut journal = Journal::new();
                journal.set(&names(routine_prefix, 0..5));
                for second in 0..5 {
                    journal.delete(&names(routine_prefix, second..second + 1), 1);
                    journal.set(&names("app:user:", second * 2_000..(second + 1) * 2_000));
                    journal.time_ms += 900;
                }

                let target = journal.revision;
                journal.delete(&names("app:user:", 0..10_000), batch);
                assert_eq!(journal.listed(), [("10000 keys with prefix app:user:".to_owned(), target)], "{batch}");
            }
        }
    }

    #[test]
    fn routine_deletions_of_the_same_keys_stay_separate_from_a_large_one() {
        for batch in [1, 30, 1_000] {
            let mut journal = Journal::new();
            journal.set(&names("user:", 0..100));
            let delete_slowly = |journal: &mut Journal, numbers| {
                for name in names("user:", numbers) {
                    journal.time_ms += 250;
                    journal.delete(&[name], 1);
                    journal.time_ms += 250;
                }
            };

            delete_slowly(&mut journal, 0..4);
            let target = journal.revision;
            journal.delete(&names("user:", 8..100), batch);
            delete_slowly(&mut journal, 4..8);
            assert_eq!(journal.listed(), [("92 keys with prefix user:".to_owned(), target)], "{batch}");
        }
    }

    #[test]
    fn slow_beginning_of_a_deletion_gets_an_earlier_target() {
        let mut journal = Journal::new();
        journal.set(&names("user:", 0..40));
        journal.delete(&names("user:", 0..1), 1);
        journal.set(&names("user:", 40..41));

        let start = journal.revision + 1;
        for numbers in [1..2, 2..3, 3..41] {
            journal.time_ms += 250;
            journal.delete(&names("user:", numbers), 100);
        }

        let mut reported = Vec::new();
        journal.grouping.finish(&mut |deletion| reported.push((deletion.size(), deletion.earlier_start())));
        assert_eq!(reported, [(38, Some(start))]);
    }

    #[test]
    fn short_batches_do_not_split_a_slow_deletion() {
        let mut journal = Journal::new();
        let mut users = names("user:", 0..204);
        journal.set(&users);

        for batch in [1, 50, 50, 1, 50, 1, 50, 1] {
            journal.delete(&Vec::from_iter(users.drain(..batch)), batch);
            journal.time_ms += 500;
        }
        assert_eq!(journal.listed(), [("204 keys with prefix user:".to_owned(), 1)]);
    }

    #[test]
    fn routine_deletions_and_overwrites_do_not_interrupt_a_deletion() {
        let mut journal = Journal::new();
        let users = names("app:user:", 0..20_000);
        journal.set(&users);

        for batch in users.chunks(2) {
            journal.delete(batch, 2);
            journal.set(&names("app:session:", 0..2));
            journal.delete(&names("app:session:", 0..2), 2);
            journal.set(&users[19_999..]);
        }
        assert_eq!(journal.listed(), [("20000 keys with prefix app:user:".to_owned(), 1)]);
    }

    #[test]
    fn keys_of_several_families_form_one_deletion() {
        let unrelated: Vec<_> = ('a'..='z').map(|letter| format!("{letter}:1")).collect();
        let tenant = [names("tenant:order:", 0..1_500), names("tenant:user:", 0..1_500)].concat();

        for (keys, batch, expected) in [
            (&unrelated, 1, "26 keys"),
            (&unrelated, 3, "26 keys"),
            (&unrelated, 13, "26 keys"),
            (&tenant, 1_000, "3000 keys with prefix tenant:"),
        ] {
            let mut journal = Journal::new();
            journal.set(keys);
            journal.delete(keys, batch);
            assert_eq!(journal.listed(), [(expected.to_owned(), 1)], "{batch}");
        }
    }

    #[test]
    fn key_that_is_created_during_a_deletion_gets_its_own_target() {
        let mut journal = Journal::new();
        journal.set(&names("user:", 0..20));
        journal.delete(&names("user:", 0..20), 10);
        journal.set(&names("user:", 20..21));
        journal.delete(&names("user:", 20..21), 1);

        let expected = [("20 keys with prefix user:".to_owned(), 1), ("1 key with prefix user:20".to_owned(), 4)];
        assert_eq!(journal.listed(), expected);
    }
}
