//! Faults of the links between members. Clients can always reach every member.

use std::collections::BTreeSet;

use rand::RngExt as _;
use rand::seq::SliceRandom as _;

use super::Injection;
use crate::lab::Switch;
use crate::links::DISTANT;
use crate::systems::System;

impl Injection<'_> {
    /// Cuts the links between the target and these members in both directions.
    fn separate(&self, members: &[usize]) {
        self.group.separate(self.target, members);
    }

    fn heal_later(&mut self) -> Result<(), String> {
        self.wait(300, 4_000);
        self.group.lab.heal();
        Ok(())
    }

    pub(super) fn cut_off(&mut self) -> Result<(), String> {
        self.separate(&self.others());
        self.heal_later()
    }

    pub(super) fn cut_off_leader(&mut self) -> Result<(), String> {
        self.separate(&self.others());
        self.expect_failover()?;
        self.heal_later()
    }

    pub(super) fn cut_one_way(&mut self) -> Result<(), String> {
        let is_outward = self.random.random();
        for other in self.others() {
            let (from, to) = if is_outward { (self.target, other) } else { (other, self.target) };
            self.group.lab.cut(from, to, 100);
        }

        if self.group.system == System::Kvd {
            self.expect_serving(&self.others())?;
            self.expect_unready()?;
        }
        self.heal_later()
    }

    /// Leaves the leader of a five-member cluster without a quorum, by killing one follower and disconnecting two
    /// others from the leader. The fourth follower still reaches all running members. The three running followers must
    /// elect a new leader.
    pub(super) fn leave_leader_in_minority(&mut self) -> Result<(), String> {
        let mut others = self.others();
        others.shuffle(self.random);
        let dead = others[0];
        let connected = &others[1..];

        self.group.kill(dead);
        self.separate(&connected[1..]);
        match self.group.setup.partitions {
            None => self.group.expect_writes(connected)?,
            // A partition has only three replicas, so it may have lost its quorum.
            Some(_) => self.wait(3_000, 5_000),
        }
        self.group.expect_degraded(connected)?;

        self.group.lab.heal();
        self.group.start(&[dead])
    }

    /// Slows a follower's link and disk, so that appends queue up for it. Then separates the leader from enough other followers
    /// that every commit must wait for the slow one.
    pub(super) fn slow_down_follower(&mut self) -> Result<(), String> {
        let lab = &self.group.lab;
        let slow = self.target;
        let (leader, mut followers) = self.group.roles(self.partition())?;
        let separated = followers.len() / 2;
        followers.retain(|at| *at != slow);

        lab.set_slow(slow, true);
        lab.switch(slow, Switch::SlowSync, true);
        self.wait(1_500, 2_500);

        self.group.separate(leader, &followers[..separated]);
        self.wait(1_000, 2_000);
        let written = self.group.expect_writes(&self.group.except(&[]));

        lab.heal();
        lab.switch(slow, Switch::SlowSync, false);
        lab.set_slow(slow, false);
        written
    }

    /// Delays the other members' packets to a follower, then the follower's packets to them, and then both. A quorum commits
    /// without the follower, and its clients have no delay, so they would see any stale data.
    pub(super) fn delay_unequally(&mut self) -> Result<(), String> {
        let lab = &self.group.lab;
        let follower = self.target;
        let others = self.others();
        let inward = Vec::from_iter(others.iter().map(|other| (*other, follower)));
        let outward = Vec::from_iter(others.iter().map(|other| (follower, *other)));
        let both = [&inward[..], &outward].concat();

        for (links, rtt_min) in [(inward, DISTANT), (outward, DISTANT), (both, 2 * DISTANT)] {
            for (from, to) in &links {
                lab.make_distant(*from, *to);
            }
            let rtt = lab.measure_rtt(others[0], follower);
            self.wait(300, 1_000);
            for sender in BTreeSet::from_iter(links.iter().map(|(from, _)| *from)) {
                lab.make_near(sender);
            }

            let rtt = rtt.map_err(|error| format!("cannot measure the delayed link: {error}"))?;
            // The timers of wirefilter have a resolution of 1 ms.
            if rtt < rtt_min.mul_f32(0.9) {
                return Err(format!("expected a round trip of {rtt_min:?} on the delayed link, found {rtt:.1?}"));
            }
        }
        Ok(())
    }

    pub(super) fn lose_packets(&mut self) -> Result<(), String> {
        let percent = self.random.random_range(5..40);
        for to in 0..self.group.size() {
            for from in self.group.except(&[to]) {
                self.group.lab.cut(from, to, percent);
            }
        }
        self.heal_later()
    }
}
