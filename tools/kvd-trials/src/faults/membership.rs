//! Leadership transfers, and failures during membership changes.

use std::thread;
use std::time::Duration;

use rand::RngExt as _;

use super::Injection;
use crate::lab::Switch;
use crate::settle::SETTLE;
use crate::time::{pass, until};

/// The number of leadership transfers in a round. Each transfer could make a lock expire early.
const TRANSFERS: usize = 3;

impl Injection<'_> {
    pub(super) fn transfer_leadership(&mut self) -> Result<(), String> {
        self.target = self.cluster_leader()?;
        for _ in 0..TRANSFERS {
            self.target = self.any_other();
            self.group.lead(self.target)?;
            self.wait(1_200, 2_000);
        }
        Ok(())
    }

    pub(super) fn remove_dead_member(&mut self) -> Result<(), String> {
        self.group.kill(self.target);
        self.expect_failover()?;
        self.group.leave_and_join(self.target, || Ok(()))
    }

    pub(super) fn kill_during_move(&mut self) -> Result<(), String> {
        let group = self.group;
        let other = self.any_other();
        group.leave_and_join(self.target, || {
            self.wait(0, 1_500);
            group.kill(other);
            self.wait(0, 1_500);
            group.start(&[other])
        })
    }

    /// Wipes a follower, and kills the leader shortly after the follower's new member ID appears.
    pub(super) fn kill_leader_during_join(&mut self) -> Result<(), String> {
        let group = self.group;
        self.target = self.cluster_leader()?;
        let leader = self.target;
        let joiner = self.any_other();
        let old_id = group.listed_id(joiner)?;
        let client = group.client(leader);
        self.target = joiner;

        group.kill(joiner);
        self.set_slow_syncs(true);
        let first_attempt = thread::scope(|scope| {
            let join = scope.spawn(|| group.join(joiner, leader));
            let is_listed = || {
                let members = client.cluster().map(|cluster| cluster.members).unwrap_or_default();
                members.iter().any(|member| member.id != old_id && group.at(&member.address) == Some(joiner))
            };
            while !join.is_finished() && !is_listed() {
                pass(Duration::from_millis(10));
            }
            self.interrupt_change(leader).map(|()| join.join().expect("a panic exits the process"))
        })?;

        // The join may fail while there is no leader. A service manager then runs the same command again.
        first_attempt.or_else(|_| until(SETTLE, || group.system.start(&group.lab, &group.setup, joiner, Some(leader))))
    }

    /// Kills the leader while it removes a follower. The removal is not retried, so the cluster must finish or abandon it.
    pub(super) fn kill_leader_during_remove(&mut self) -> Result<(), String> {
        let group = self.group;
        let follower = self.target;
        let leader = self.cluster_leader()?;
        let id = group.listed_id(follower)?;

        self.set_slow_syncs(true);
        thread::scope(|scope| {
            group.lab.note(follower, "member remove");
            // Ignore the result: the removal may succeed or fail, and the member list shows the outcome afterwards.
            scope.spawn(|| drop(group.client(leader).remove_member(id)));
            self.interrupt_change(leader)
        })?;

        group.expect_writes(&group.except(&[follower]))?;
        let is_removed = until(SETTLE, || match group.member_id(follower)? {
            None => Ok(true),
            Some(_) => group.is_settled().map(|()| false),
        });
        if is_removed.map_err(|why| format!("an interrupted removal was neither finished nor abandoned: {why}"))? {
            group.kill(follower);
            group.join(follower, leader)?;
        }
        Ok(())
    }

    fn cluster_leader(&self) -> Result<usize, String> {
        until(SETTLE, || self.group.leader().ok_or_else(|| "the cluster has no leader".to_owned()))
    }

    /// Slow syncs stretch each step of a membership change to 60 ms or more, so that a kill can hit the joint configuration.
    fn set_slow_syncs(&self, is_slow: bool) {
        for at in 0..self.group.size() {
            self.group.lab.switch(at, Switch::SlowSync, is_slow);
        }
    }

    fn interrupt_change(&mut self, leader: usize) -> Result<(), String> {
        pass(Duration::from_millis(self.random.random_range(0..250)));
        self.group.kill(leader);
        self.set_slow_syncs(false);
        self.wait(500, 2_500);
        self.group.start(&[leader])
    }
}
