//! The redundancy of one Raft group, and the alarms for the problems that reduce it.
//!
//! | Module | Contents |
//! |---|---|
//! | `probes` | Tests the links to the other members |
//! | `query` | Gets the health from the leader |
//! | `refusals` | The reasons why writes are refused |
//! | `supervisor` | The periodic task that repairs the group |

pub(crate) mod probes;
pub(crate) mod query;
pub(crate) mod refusals;
pub(crate) mod supervisor;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::PoisonError;
use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver as _;

use crate::cluster::{Cluster, MemberInfo, matched_index};
use crate::protocol::halt::Halt;
use crate::protocol::wire::{Alarm, Health, Problem, Status};
use crate::raft::applier::Leadership;

/// The codes of alarms that occur briefly during normal operation. These alarms are not logged.
pub(crate) const TRANSIENT: [&str; 3] = ["behind", "joining", "membership-change"];

const EXPORT: &str = "See \"A member has diverged\" in docs/cluster.md to export its data and replace it";

fn problem(code: &str, detail: impl Into<String>) -> Problem {
    Problem { code: code.to_owned(), detail: detail.into() }
}

fn alarm(member: &MemberInfo, Problem { code, detail }: Problem) -> Alarm {
    Alarm { member: member.id, address: member.address.clone(), code, detail }
}

fn lost_log() -> Problem {
    let detail = "the member has lost entries that it had acknowledged, and does not count toward the quorum until \
         it has rejoined under a new ID. It rejoins automatically, unless the other members have no quorum";
    problem("lost-log", detail)
}

impl Cluster {
    /// Adds or updates settings that must be equal on all members, by name. The leader raises an alarm for those that differ.
    pub fn set_shared_settings(&self, settings: impl IntoIterator<Item = (String, String)>) {
        self.shared_settings.lock().unwrap_or_else(PoisonError::into_inner).extend(settings);
    }

    /// Returns the reason why this member cannot serve or is stuck, if there is one.
    pub fn own_alarm(&self) -> Option<Alarm> {
        let Problem { code, detail } = self.own_problem().or_else(|| self.leader_link_problem())?;
        Some(Alarm { member: self.id(), address: self.peer().unwrap_or_default().address, code, detail })
    }

    pub(crate) fn own_problem(&self) -> Option<Problem> {
        match self.halt() {
            Some(Halt::LostLog) => return Some(lost_log()),
            Some(Halt::Diverged(reason)) => {
                return Some(problem("diverged", format!("the member has stopped, because {reason}. {EXPORT}")));
            }
            None => {}
        }

        // Raft also ends with an error when a member shuts down to load the leader's snapshot.
        let fatal = || {
            let error = self.raft.metrics().borrow_watched().running_state.as_ref().err().map(ToString::to_string)?;
            self.tasks().is_some().then_some(error)
        };
        if let Some(failure) = self.log.failure().or_else(fatal) {
            let detail = format!("the member's log has failed: {failure}. Fix the cause and restart the member");
            return Some(problem("log-failed", detail));
        }

        // A follower cannot skip a large entry, even if it has space for smaller ones.
        let is_stuck = self.log.has_rejected_entry() && self.engine.is_refusing_large_writes();
        if self.log.is_full() || is_stuck {
            return Some(problem("disk-full", "the member's disk is full. It resumes when space is freed"));
        }
        let (_, failure) = self.download().failure.clone()?;
        Some(problem("snapshot-failed", format!("the member cannot download the leader's snapshot: {failure}")))
    }

    /// Returns whether this follower has missed two of the leader's heartbeats in a row.
    pub fn has_missed_heartbeats(&self) -> bool {
        self.leader_contact.has_missed_heartbeats()
    }

    /// Returns what this member reports to the leader.
    pub(crate) fn status(&self) -> Status {
        let settings = self.shared_settings.lock().unwrap_or_else(PoisonError::into_inner).clone();
        Status {
            problem: self.own_problem(),
            settings,
            checksum: self.applier.checksums.newest(),
            shortage: self.disk_shortage(),
        }
    }

    /// A follower that has not responded for this long is unreachable.
    pub(crate) fn silence(&self) -> Duration {
        2 * self.election_timeout
    }

    /// Returns a follower's status, if it was received recently. A `diverged` status never expires, because a diverged
    /// member exits and sends no more updates.
    pub(crate) fn status_of(&self, id: u64) -> Option<Status> {
        let (received, status) = self.peers.followers.with(id, |follower| follower.status.clone())?;
        let has_diverged = status.problem.as_ref().is_some_and(|problem| problem.code == "diverged");
        (has_diverged || received.elapsed() < self.silence()).then_some(status)
    }

    /// Returns the group's health, or `None` if this member is not the leader.
    pub fn health(&self) -> Option<Health> {
        let leadership = self.applier.current_leadership()?;
        let members = self.members();
        let local_status = self.status();
        let status = |id| if id == self.id() { Some(local_status.clone()) } else { self.status_of(id) };
        let statuses: BTreeMap<_, _> =
            members.iter().filter_map(|member| Some((member.id, status(member.id)?))).collect();

        let mut health = Health::default();
        let diverged = self.diverged_members(&statuses);
        for member in &members {
            let status = statuses.get(&member.id);
            let differs = || {
                let detail = format!(
                    "the checksum of the member's data differs from the checksums of the other \
                     members. {EXPORT}"
                );
                diverged.contains(&member.id).then(|| problem("diverged", detail))
            };
            let reported = status.and_then(|status| status.problem.clone());
            let member_problem = reported.or_else(differs).or_else(|| self.replication_problem(member, leadership));
            health.voters += u32::from(member.is_voter);
            health.current += u32::from(member.is_voter && member_problem.is_none());

            let settings = status.and_then(|status| settings_problem(&local_status.settings, &status.settings));
            let problems = [member_problem, settings, self.link_problem(&member.address)];
            health.alarms.extend(problems.into_iter().flatten().map(|problem| alarm(member, problem)));
        }

        if let Some(leader) = members.iter().find(|member| member.id == self.id())
            && self.is_joint()
        {
            let detail = "a membership change is in progress. Until it ends, writes need a quorum of both the old and the new \
                          voters";
            health.alarms.push(alarm(leader, problem("membership-change", detail)));
        }
        health.refusals = self.refusals(&members, &health.alarms);
        Some(health)
    }

    fn replication_problem(&self, member: &MemberInfo, leadership: Leadership) -> Option<Problem> {
        if member.id == self.id() {
            return None;
        }

        // Relaxed: the index guards no other data.
        let expected = self.expected_index.load(Ordering::Relaxed).max(leadership.number);
        let is_behind = {
            let metrics = self.raft.metrics();
            let metrics = metrics.borrow_watched();
            matched_index(&metrics, member.id) < Some(expected).max(metrics.purged.map(|purged| purged.index()))
        };
        let is_absent = self.peers.followers.with(member.id, |follower| follower.is_absent);

        Some(if self.peers.followers.has_lost_log(member.id) {
            lost_log()
        } else if let Err(refusal) = self.peers.levels.check_supported(member.id) {
            problem("unsupported-version", refusal.to_string())
        } else if is_absent || member.last_contact.unwrap_or_else(|| leadership.began.elapsed()) >= self.silence() {
            problem("unreachable", "the member does not respond to the leader. Check its process and the network")
        } else if !member.is_voter {
            problem("joining", "the member is catching up, and does not vote yet")
        } else if is_behind {
            problem("behind", "the member is catching up. If this persists, check its disk and the network")
        } else {
            return None;
        })
    }

    /// Whether a member's checksum differed from the majority's when this member last compared them.
    pub(crate) fn has_other_data(&self, id: u64) -> bool {
        self.diverged.lock().unwrap_or_else(PoisonError::into_inner).contains(&id)
    }

    /// Updates and returns the set of members whose latest comparable checksum differs from the majority's. In a tie,
    /// the leader's checksum counts as correct.
    fn diverged_members(&self, statuses: &BTreeMap<u64, Status>) -> BTreeSet<u64> {
        let mut diverged = self.diverged.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(local) = statuses.get(&self.id()).and_then(|status| status.checksum) {
            let checksums = statuses.iter().filter_map(|(id, status)| Some((*id, status.checksum?)));
            let comparable: Vec<_> = checksums.filter(|(_, checksum)| checksum.index == local.index).collect();
            let count = |value| comparable.iter().filter(|(_, checksum)| checksum.value == value).count();
            let values = comparable.iter().map(|(_, checksum)| checksum.value);
            let common = values.max_by_key(|value| (count(*value), *value == local.value));

            if comparable.len() > 1 {
                for (id, checksum) in &comparable {
                    if Some(checksum.value) == common {
                        diverged.remove(id);
                    } else {
                        diverged.insert(*id);
                    }
                }
            }
        }
        diverged.clone()
    }
}

/// Compares a setting. Memory limits may differ by 2%, because a percentage yields slightly different sizes even on
/// identical machines.
fn is_same_setting(name: &str, expected: &str, found: &str) -> bool {
    match (name, expected.parse::<u64>(), found.parse::<u64>()) {
        ("memory.max", Ok(expected), Ok(found)) => expected.abs_diff(found) <= expected / 50,
        _ => expected == found,
    }
}

fn settings_problem(leader: &BTreeMap<String, String>, member: &BTreeMap<String, String>) -> Option<Problem> {
    let differences: Vec<String> = leader
        .iter()
        .filter_map(|(name, expected)| {
            let found = member.get(name).filter(|found| !is_same_setting(name, expected, found))?;
            Some(format!("{name} is {found} on the member and {expected} on the leader"))
        })
        .collect();
    let advice = "The current leader's settings apply to all data, so use the same settings on all members";
    (!differences.is_empty()).then(|| problem("settings-differ", format!("{}. {advice}", differences.join("; "))))
}
