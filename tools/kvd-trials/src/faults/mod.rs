//! Defines the faults, the clusters that they apply to, and how each is injected and repaired. A lasting fault also
//! checks that the status reports it and that writes continue. The caller checks the recovery.

mod disk;
mod majority;
mod membership;
mod network;
mod partial;
mod process;

use std::time::Duration;

use clap::ValueEnum;
use rand::RngExt;
use rand::rngs::SmallRng;
use rand::seq::{IndexedRandom as _, SliceRandom as _};

use crate::clients::RoundContext;
use crate::group::Group;
use crate::lab::{Connections, Switch};
use crate::systems::{ReadMode, System};
use crate::time::pass;

/// The data size in MB at which a database counts as large. A test run on a large database starts with a snapshot
/// transfer and a rejoin.
pub(crate) const LARGE_STORE_MB: u32 = 256;

/// A fault. docs/internals/testing.md describes each of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
#[value(rename_all = "verbatim")]
pub(crate) enum Fault {
    Kill,
    KillLeader,
    KillAll,
    Pause,
    PauseMost,
    OldLeader,
    OldHolder,
    Stop,
    Sigterm,
    Starve,
    StarvedRestart,
    NoQuorum,
    CutOff,
    CutOffLeader,
    CutOneWay,
    Bridge,
    BlockIncoming,
    BlockIncomingNew,
    BlockIncomingExisting,
    BlockOutgoing,
    BlockOutgoingNew,
    LeaderInMinority,
    Loss,
    SlowLink,
    UnequalDelays,
    SlowDisk,
    SlowFollower,
    FullDisk,
    FullDiskLeader,
    SyncFails,
    SyncFailsLeader,
    Snapshot,
    FarBehind,
    RollBack,
    Wipe,
    LargePut,
    ClockJump,
    ClockDrift,
    Lead,
    Leave,
    LostDisk,
    Moves,
    KillDuringMove,
    KillLeaderDuringJoin,
    KillLeaderDuringRemove,
}

impl Fault {
    fn applies_to(self, group: &Group) -> bool {
        use Fault::*;
        let has_partitions = group.setup.partitions.is_some();
        let is_leased = group.setup.reads == ReadMode::Lease;
        match self {
            Kill | KillLeader | KillAll | Pause | CutOff | CutOneWay | Bridge | Loss | SlowLink => true,
            _ if group.system != System::Kvd => false,
            Moves | KillDuringMove => has_partitions,
            OldLeader => has_partitions || is_leased,
            OldHolder => is_leased,
            KillLeaderDuringRemove => !has_partitions,
            LeaderInMinority => group.size() == 5,
            // The machines' disks are in memory, and a copy of a large directory may not fit.
            RollBack => group.setup.store_mb < LARGE_STORE_MB,
            _ => true,
        }
    }

    /// Returns the faults to inject, in order. These are the `wanted` faults if any are given, otherwise the faults
    /// that expose the injected bug, otherwise all faults: the `opening` ones, and then the others in random order.
    /// Fails if a named fault does not apply to this cluster.
    pub(crate) fn schedule(
        group: &Group,
        wanted: &[Fault],
        opening: &[Fault],
        random: &mut SmallRng,
    ) -> Result<Vec<Fault>, String> {
        let mut applicable: Vec<_> =
            Fault::value_variants().iter().copied().filter(|fault| fault.applies_to(group)).collect();
        if let Some(fault) = wanted.iter().chain(opening).find(|fault| !applicable.contains(fault)) {
            return Err(format!("{fault:?} does not apply to this cluster; choose from {applicable:?}"));
        }

        Ok(match (wanted, group.setup.plant.as_deref()) {
            ([_, ..], _) => wanted.to_vec(),
            (_, Some("own-clock")) => vec![Fault::ClockJump],
            // With partitions, only leaders serve reads, and a leader that is only disconnected steps down before it
            // can serve a stale read.
            (_, Some("read-unconfirmed")) if group.setup.partitions.is_some() => vec![Fault::OldLeader],
            (_, Some(_)) => vec![Fault::CutOffLeader, Fault::Pause, Fault::CutOneWay],
            (_, None) => {
                let first: &[Fault] = match (group.setup.store_mb, group.setup.partitions) {
                    (LARGE_STORE_MB.., _) => &[Fault::FarBehind, Fault::Wipe],
                    // This fault is the main reason to run five members.
                    (_, None) => &[Fault::LeaderInMinority],
                    _ => &[],
                };
                applicable.shuffle(random);
                applicable.sort_by_key(|fault| !first.contains(fault));
                applicable.retain(|fault| !opening.contains(fault));
                [opening, &applicable].concat()
            }
        })
    }
}

/// The injection of one fault.
pub(crate) struct Injection<'a> {
    pub(crate) group: &'a Group,
    pub(crate) context: &'a RoundContext,
    pub(crate) random: &'a mut SmallRng,
    /// The member that the fault affects most. It is random at first, and a fault may choose a leader or a follower instead.
    pub(crate) target: usize,
}

impl Injection<'_> {
    /// Injects a fault and repairs it. Fails if the cluster misbehaves during the fault, or if a member does not start.
    pub(crate) fn run(&mut self, fault: Fault) -> Result<(), String> {
        let group = self.group;
        match fault {
            Fault::Kill => self.kill(),
            Fault::KillLeader => self.on_leader()?.kill_leader(),
            Fault::KillAll => self.kill_all(),
            Fault::Pause => self.pause(&[self.target]),
            Fault::PauseMost => self.pause(&self.others()),
            Fault::OldLeader => self.on_leader()?.wake_isolated(),
            Fault::OldHolder => self.on_follower()?.wake_isolated(),
            Fault::Stop => self.stop(),
            Fault::Sigterm => self.on_leader()?.terminate(),
            Fault::Starve => self.starve(),
            Fault::StarvedRestart => self.restart_starved(),
            Fault::NoQuorum if group.setup.partitions.is_some() && group.size() >= majority::NODES_MIN => {
                majority::lose(group, self.context, self.random)
            }
            Fault::NoQuorum => self.on_leader()?.lose_quorum(),
            Fault::CutOff => self.cut_off(),
            Fault::CutOffLeader => self.on_leader()?.cut_off_leader(),
            Fault::CutOneWay => self.cut_one_way(),
            Fault::Bridge => self.on_leader()?.cut_one_link(),
            Fault::BlockIncoming => self.on_leader()?.block_incoming(Connections::All),
            Fault::BlockIncomingNew => self.on_leader()?.block_incoming(Connections::New),
            Fault::BlockIncomingExisting => self.on_leader()?.block_incoming(Connections::Existing),
            Fault::BlockOutgoing => self.block_outgoing(Connections::All),
            Fault::BlockOutgoingNew => self.on_leader()?.block_outgoing(Connections::New),
            Fault::LeaderInMinority => self.on_leader()?.leave_leader_in_minority(),
            Fault::Loss => self.lose_packets(),
            Fault::SlowLink => self.briefly(|at, is_on| group.lab.set_slow(at, is_on)),
            Fault::UnequalDelays => self.on_follower()?.delay_unequally(),
            Fault::SlowDisk => self.briefly(|at, is_on| group.lab.switch(at, Switch::SlowSync, is_on)),
            Fault::SlowFollower => self.on_follower()?.slow_down_follower(),
            Fault::FullDisk => self.on_follower()?.fill_disk(),
            Fault::FullDiskLeader => self.on_leader()?.fill_disk(),
            Fault::SyncFails => self.on_follower()?.fail_syncs(),
            Fault::SyncFailsLeader => self.on_leader()?.fail_syncs(),
            Fault::Snapshot => self.take_snapshot(self.target),
            Fault::FarBehind => self.on_follower()?.fall_behind(),
            Fault::RollBack => self.roll_back(),
            Fault::Wipe => self.wipe(),
            Fault::LargePut => self.put_large_value(),
            Fault::ClockJump => self.jump_clock(),
            Fault::ClockDrift => self.drift_clocks(),
            Fault::Lead => self.transfer_leadership(),
            Fault::Leave | Fault::Moves => group.leave_and_join(self.target, || Ok(())),
            Fault::LostDisk => self.remove_dead_member(),
            Fault::KillDuringMove => self.kill_during_move(),
            Fault::KillLeaderDuringJoin => self.kill_leader_during_join(),
            Fault::KillLeaderDuringRemove => self.on_follower()?.kill_leader_during_remove(),
        }
    }

    /// Returns the partition whose leader or follower is targeted. Every kind of client is active there.
    fn partition(&self) -> usize {
        self.context.active[0]
    }

    fn on_leader(&mut self) -> Result<&mut Self, String> {
        // The harness cannot find the primary of Redis, so the target stays random.
        if self.group.system != System::Redis {
            self.target = self.group.roles(self.partition())?.0;
        }
        Ok(self)
    }

    fn on_follower(&mut self) -> Result<&mut Self, String> {
        self.target = *self.group.roles(self.partition())?.1.choose(self.random).ok_or("there is no follower")?;
        Ok(self)
    }

    fn others(&self) -> Vec<usize> {
        self.group.except(&[self.target])
    }

    fn any_other(&mut self) -> usize {
        (self.target + self.random.random_range(1..self.group.size())) % self.group.size()
    }

    fn wait(&mut self, from_ms: u64, to_ms: u64) {
        pass(Duration::from_millis(self.random.random_range(from_ms..to_ms)));
    }

    /// Enables a fault on the target member, and disables it after a few seconds.
    fn briefly(&mut self, switch: impl Fn(usize, bool)) -> Result<(), String> {
        switch(self.target, true);
        self.wait(500, 3_500);
        switch(self.target, false);
        Ok(())
    }

    /// Checks that the other members report the target's failure and accept writes without it.
    fn expect_failover(&self) -> Result<(), String> {
        if self.group.system != System::Kvd {
            return Ok(());
        }
        self.group.expect_degraded(&self.others())?;
        self.group.expect_writes(&self.others())
    }
}
