//! Measures how long a follower that stops responding delays the writes at the leader.

use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Error};

use super::workloads::{Session, Workload};
use crate::group::Group;
use crate::load;
use crate::time::pass;

/// How long the follower is paused. It is longer than a lease, and than the target.
const PAUSE: Duration = Duration::from_millis(700);

/// The shortest wait for a holder which shows that the follower held a lease when it was paused.
const HOLDER_WAIT_MIN: Duration = Duration::from_millis(100);

/// Pauses a follower with SIGSTOP, and returns the longest write. Returns `None` if the measurement is invalid, because the
/// leader has changed or the follower held no lease.
///
/// The follower alternates between rounds, because a holder that has delayed writes waits longer for its next lease.
pub(super) fn longest_write(group: &Group, round: usize) -> anyhow::Result<Option<Duration>> {
    let leader = group.leader().context("the cluster has no leader")?;
    let followers = group.except(&[leader]);
    let follower = followers[round % followers.len()];
    let mut session = Session::new(Workload::Get, group, leader);
    session.write()?;

    let holder_id = group.has_leases().then(|| group.listed_id(follower)).transpose().map_err(Error::msg)?;
    let holder_wait = || holder_id.map(|id| group.lease_wait(leader, id)).transpose().map_err(Error::msg);
    if group.has_leases() {
        group.acquire_leases().map_err(Error::msg)?;
    }
    let waited_before = holder_wait()?;

    let pause_follower = || {
        group.signal(follower, "STOP");
        pass(PAUSE);
    };
    // The follower resumes only after the last write, so that resuming cannot shorten a write.
    let (longest, ()) = load::during(|ended| write_until(&mut session, ended), pause_follower);
    group.signal(follower, "CONT");
    group.settle().map_err(Error::msg)?;
    let longest = longest?;

    let waited = holder_wait()?.zip(waited_before).map(|(after, before)| after.saturating_sub(before));
    let is_valid = group.leader() == Some(leader) && waited.is_none_or(|waited| waited >= HOLDER_WAIT_MIN);
    Ok(is_valid.then_some(longest))
}

/// Writes without pauses, and returns the longest latency.
fn write_until(session: &mut Session, ended: &AtomicBool) -> anyhow::Result<Duration> {
    let mut longest = Duration::ZERO;
    while !load::is_over(ended) {
        let start = Instant::now();
        session.write()?;
        longest = longest.max(start.elapsed());
    }
    Ok(longest)
}
