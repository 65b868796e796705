//! A model of a last attempt on a leader, with a follower that serves reads, and changes of the leader.
//!
//! One key expires at `EXPIRY`. A script finds it live, and removes its expiry. Another client meanwhile sets a key with a TTL.
//! The parent module shows that a new leader starts at the real time, which this model assumes.

use std::collections::{HashSet, VecDeque};

const EXPIRY: u8 = 2;
const END: u8 = 4;
const ENTRIES_MAX: usize = 2;

#[derive(Clone, Copy, PartialEq)]
enum Bug {
    None,
    /// The time runs on, and the script's commit disregards expiries.
    IgnoresExpiry,
    DoesNotFreeze,
    EntriesCarryRealTime,
    AdmitsWrites,
    SurvivesFailover,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Replica {
    now: u8,
    /// Whether it has the script's commit.
    is_persistent: bool,
}

impl Replica {
    fn has_key(self) -> bool {
        self.is_persistent || self.now < EXPIRY
    }
}

#[derive(Clone, Default, PartialEq, Eq, Hash)]
struct State {
    real: u8,
    /// The leader's newest state, and the state that a quorum has stored.
    leader: Replica,
    committed: Replica,
    proposed: Option<Replica>,
    follower: Replica,
    /// The committed entries that the follower has not applied.
    entries: VecDeque<Replica>,
    is_running: bool,
    is_seen_expired: bool,
    has_failed_over: bool,
    violation: Option<&'static str>,
}

impl State {
    fn successors(&self, bug: Bug) -> Vec<State> {
        let mut successors = Vec::new();
        let mut step = |is_enabled: bool, change: &dyn Fn(&mut State)| {
            if is_enabled {
                let mut next = self.clone();
                change(&mut next);
                if !next.is_running || matches!(bug, Bug::IgnoresExpiry | Bug::DoesNotFreeze) {
                    next.leader.now = next.real;
                }
                successors.push(next);
            }
        };

        step(self.real < END, &|next| next.real += 1);

        // The script starts, fails or commits.
        step(self.leader.has_key(), &|next| next.is_running = true);
        step(self.is_running, &|next| next.is_running = false);
        step(self.is_running, &|next| {
            next.is_running = false;
            if next.leader.has_key() || bug == Bug::IgnoresExpiry {
                next.leader.is_persistent = true;
            } else {
                next.violation = Some("a last attempt conflicts");
            }
        });

        // Clients write on the leader, and read on both members.
        let may_write = !self.is_running || bug == Bug::AdmitsWrites;
        step(may_write && self.leader.now < self.real, &|next| next.violation = Some("a key expires early"));
        step(!self.leader.has_key() || !self.follower.has_key(), &|next| next.is_seen_expired = true);
        step(self.is_seen_expired && self.committed.is_persistent, &|next| next.violation = Some("a key comes back"));

        // Entries are proposed, committed and applied.
        let now = if bug == Bug::EntriesCarryRealTime { self.real } else { self.leader.now };
        step(self.proposed.is_none(), &|next| next.proposed = Some(Replica { now, ..next.leader }));
        step(self.proposed.is_some() && self.entries.len() < ENTRIES_MAX, &|next| {
            next.committed = next.proposed.take().unwrap();
            next.entries.push_back(next.committed);
        });
        step(!self.entries.is_empty(), &|next| next.follower = next.entries.pop_front().unwrap());

        // The follower leads for a while and serves a read. The first member is then elected again.
        step(!self.has_failed_over, &|next| {
            next.has_failed_over = true;
            next.proposed = None;
            next.is_seen_expired |= !Replica { now: next.real, ..next.committed }.has_key();
            next.leader.is_persistent = next.committed.is_persistent;
            next.is_running &= bug == Bug::SurvivesFailover;
        });
        successors
    }
}

/// Returns all violations that some order of events leads to.
fn explore(bug: Bug) -> HashSet<&'static str> {
    let mut seen = HashSet::new();
    let mut open = vec![State::default()];
    while let Some(state) = open.pop() {
        let new = state.successors(bug).into_iter().filter(|next| seen.insert(next.clone()));
        open.extend(new.filter(|next| next.violation.is_none()));
    }

    assert!(seen.iter().any(|state| state.follower.is_persistent && state.has_failed_over), "the model gets stuck");
    seen.iter().filter_map(|state| state.violation).collect()
}

#[test]
fn a_last_attempt_cannot_conflict_and_neither_revives_a_key_nor_expires_it_early() {
    assert_eq!(explore(Bug::None), HashSet::new());
}

#[test]
fn the_model_finds_injected_bugs() {
    assert!(explore(Bug::DoesNotFreeze).contains("a last attempt conflicts"));
    assert!(explore(Bug::AdmitsWrites).contains("a key expires early"));
    for bug in [Bug::IgnoresExpiry, Bug::EntriesCarryRealTime, Bug::SurvivesFailover] {
        assert!(explore(bug).contains("a key comes back"));
    }
}
