//! One fault after the other, at random: how each begins and how it is over.

use std::net::Ipv4Addr;
use std::thread;
use std::time::Duration;

use kvd_client::{Client, blocking};
use rand::RngExt;
use rand::rngs::SmallRng;

use crate::lab::{Lab, Switch};
use crate::systems::{Setup, Which, path};
use crate::time::pass;

/// What can go wrong.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
// As a run's line names them.
#[value(rename_all = "verbatim")]
pub(crate) enum Fault {
    Kill,
    KillLeader,
    KillAll,
    Pause,
    PauseMost,
    CutOff,
    CutOneWay,
    Bridge,
    Loss,
    SlowLink,
    SlowDisk,
    FullDisk,
    SyncFails,
    ClockJump,
    ClockDrift,
    Stop,
    Lead,
    Leave,
    LostDisk,
    Snapshot,
    KillDuringMove,
    OldLeader,
}

/// What any system can meet.
const COMMON: [Fault; 9] = [
    Fault::Kill,
    Fault::KillLeader,
    Fault::KillAll,
    Fault::Pause,
    Fault::CutOff,
    Fault::CutOneWay,
    Fault::Bridge,
    Fault::Loss,
    Fault::SlowLink,
];

const OWN: [Fault; 11] = [
    Fault::PauseMost,
    Fault::SlowDisk,
    Fault::FullDisk,
    Fault::SyncFails,
    Fault::ClockJump,
    Fault::ClockDrift,
    Fault::Stop,
    Fault::Lead,
    Fault::Leave,
    Fault::LostDisk,
    Fault::Snapshot,
];

const OF_PARTITIONS: [Fault; 2] = [Fault::KillDuringMove, Fault::OldLeader];

impl Fault {
    /// Those that a run draws from: the `wanted` ones; or those that show the planted mistake; or all.
    ///
    /// # Errors
    /// This system can't meet a wanted one.
    pub(crate) fn choice(which: Which, setup: &Setup, wanted: &[Fault]) -> Result<Vec<Fault>, String> {
        let all = match (which, setup.partitions) {
            (Which::Kvd, Some(_)) => [&COMMON[..], &OWN, &OF_PARTITIONS].concat(),
            (Which::Kvd, None) => [&COMMON[..], &OWN].concat(),
            _ => COMMON.to_vec(),
        };
        if let Some(fault) = wanted.iter().find(|fault| !all.contains(fault)) {
            return Err(format!("this cluster can't meet {fault:?}; --fault is one of {all:?}"));
        }
        Ok(match (wanted, setup.plant.as_deref()) {
            // No other fault shows it.
            ([], Some("own-clock")) => vec![Fault::ClockJump],
            // With partitions only leaders answer reads, and one that is only paused or cut off hardly outlives its lead.
            ([], Some("read-unconfirmed")) if setup.partitions.is_some() => vec![Fault::OldLeader],
            ([], _) => all,
            _ => wanted.to_vec(),
        })
    }
}

/// A cluster whose members fail.
pub(crate) struct Group {
    pub(crate) lab: Lab,
    pub(crate) which: Which,
    pub(crate) setup: Setup,
}

fn pass_some(random: &mut SmallRng, from_ms: u64, to_ms: u64) {
    pass(Duration::from_millis(random.random_range(from_ms..to_ms)));
}

impl Group {
    pub(crate) fn size(&self) -> usize {
        self.lab.machines.len()
    }

    pub(crate) fn addresses(&self) -> Vec<Ipv4Addr> {
        self.lab.machines.iter().map(|machine| machine.address()).collect()
    }

    /// Signals a member's process, if it is there.
    fn signal(&self, at: usize, signal: &str) {
        self.lab.machines[at].run(&format!("kill -{signal} {} 2>/dev/null || true", self.which.process()));
    }

    pub(crate) fn kill(&self, at: usize) {
        self.signal(at, "9");
    }

    /// Has a member of kvd end in order.
    pub(crate) fn stop(&self, at: usize) {
        self.lab.machines[at].run(&format!("{}kvd stop --data-dir /var/lib/kvd || true", path(&self.setup.bin_dir)));
    }

    /// Whether the server of a member of kvd runs.
    pub(crate) fn runs(&self, at: usize) -> bool {
        let status = "if kvd status --data-dir /var/lib/kvd >/dev/null 2>&1; then echo runs; fi";
        !self.lab.machines[at].run(&(path(&self.setup.bin_dir) + status)).is_empty()
    }

    /// Whether some member has logged this.
    pub(crate) fn logs(&self, text: &str) -> bool {
        let search = format!("grep -F '{text}' /var/lib/kvd/kvd.log || true");
        self.lab.machines.iter().any(|machine| !machine.run(&search).is_empty())
    }

    /// Starts members that don't run, side by side: one alone may wait for others.
    pub(crate) fn start(&self, all: &[usize]) {
        thread::scope(|scope| {
            for at in all {
                scope.spawn(|| self.which.start(&self.lab, &self.setup, *at, None));
            }
        });
    }

    /// A client of kvd's members, by REST.
    pub(crate) fn client(&self, at: usize) -> blocking::Client {
        let url = format!("http://{}:7480", self.lab.machines[at].address());
        let builder = Client::builder(&url).connect_timeout(Duration::from_secs(1));
        blocking::Client::new(builder.build().expect("an address")).expect("a runtime can be had")
    }

    /// The member that leads, as some other one knows it.
    pub(crate) fn leader(&self) -> Option<usize> {
        match self.which {
            Which::Kvd => {}
            Which::Etcd => {
                let is_leader = |at: &usize| {
                    let url = format!("http://{}:2379", self.lab.machines[*at].address());
                    // The fifth column.
                    let status = format!("ETCDCTL_API=3 etcdctl --endpoints {url} endpoint status || true");
                    self.lab.machines[*at].run(&status).split(", ").nth(4) == Some("true")
                };
                return (0..self.size()).find(is_leader);
            }
            Which::Redis => return None,
        }
        (0..self.size()).find_map(|at| {
            let members = self.client(at).cluster().ok()?.members;
            let leader = members.into_iter().find(|member| member.role == "leader")?;
            self.at(&leader.address)
        })
    }

    /// The member that leads; with partitions the leader of one of them.
    fn any_leader(&self, random: &mut SmallRng) -> Option<usize> {
        match self.setup.partitions {
            None => self.leader(),
            Some(partitions) => self.leader_of(random.random_range(0..partitions.count())),
        }
    }

    pub(crate) fn at(&self, address: &str) -> Option<usize> {
        let host = address.split(':').next()?;
        self.lab.machines.iter().position(|machine| machine.address().to_string() == host)
    }

    /// The number of a member of kvd.
    pub(crate) fn number(&self, at: usize) -> Option<u64> {
        let members = self.client((at + 1) % self.size()).cluster().ok()?.members;
        members.into_iter().find(|member| self.at(&member.address) == Some(at)).map(|member| member.id)
    }

    /// What the members say of a run that has failed.
    pub(crate) fn tell_logs(&self) {
        for machine in &self.lab.machines {
            let log = machine.run("tail --lines=40 /var/lib/kvd/kvd.log || true");
            anstream::eprintln!("{}:\n{log}", machine.address());
        }
    }

    /// Has one of these faults begin and end. Its name is added to `names`.
    ///
    /// # Errors
    /// A node has not left.
    pub(crate) fn fail(&self, faults: &[Fault], random: &mut SmallRng, names: &mut Vec<String>) -> Result<(), String> {
        let fault = faults[random.random_range(0..faults.len())];
        let one = random.random_range(0..self.size());
        names.push(format!("{fault:?}"));
        self.carry_out(fault, one, random)
    }

    fn carry_out(&self, fault: Fault, one: usize, random: &mut SmallRng) -> Result<(), String> {
        let all: Vec<usize> = (0..self.size()).collect();
        let others = || all.iter().copied().filter(|other| *other != one);
        match fault {
            Fault::Kill | Fault::KillLeader => {
                let leader = if fault == Fault::Kill { None } else { self.any_leader(random) };
                let one = leader.unwrap_or(one);
                self.signal(one, "9");
                pass_some(random, 0, 2_500);
                self.start(&[one]);
            }
            Fault::KillAll => {
                all.iter().for_each(|at| self.signal(*at, "9"));
                pass_some(random, 0, 500);
                self.start(&all);
            }
            Fault::Pause | Fault::PauseMost => {
                let paused: Vec<usize> = if fault == Fault::Pause { vec![one] } else { others().collect() };
                paused.iter().for_each(|at| self.signal(*at, "STOP"));
                pass_some(random, 200, 3_000);
                paused.iter().for_each(|at| self.signal(*at, "CONT"));
            }
            Fault::CutOff | Fault::CutOneWay | Fault::Bridge => {
                let is_outward = random.random();
                let apart: Vec<usize> =
                    if fault == Fault::Bridge { others().take(1).collect() } else { others().collect() };
                for other in apart {
                    if fault != Fault::CutOneWay || is_outward {
                        self.lab.cut(one, other, 100);
                    }
                    if fault != Fault::CutOneWay || !is_outward {
                        self.lab.cut(other, one, 100);
                    }
                }
                pass_some(random, 300, 4_000);
                self.lab.heal();
            }
            Fault::OldLeader => {
                // It wakes when another node has led for a while, and its clients reach it before the others can.
                let one = self.any_leader(random).unwrap_or(one);
                self.signal(one, "STOP");
                all.iter().filter(|other| **other != one).for_each(|other| self.lab.cut(*other, one, 100));
                pass_some(random, 3_000, 4_500);
                self.signal(one, "CONT");
                pass_some(random, 300, 1_000);
                self.lab.heal();
            }
            Fault::Loss => {
                let lost_of_100 = random.random_range(5..40);
                for to in &all {
                    all.iter().filter(|from| *from != to).for_each(|from| self.lab.cut(*from, *to, lost_of_100));
                }
                pass_some(random, 500, 4_000);
                self.lab.heal();
            }
            Fault::SlowLink => {
                self.lab.set_slow(one, true);
                pass_some(random, 500, 4_000);
                self.lab.set_slow(one, false);
            }
            Fault::SlowDisk => {
                self.lab.switch(one, Switch::SlowSync, true);
                pass_some(random, 500, 3_000);
                self.lab.switch(one, Switch::SlowSync, false);
            }
            Fault::FullDisk => {
                self.lab.set_full(one, true);
                pass_some(random, 500, 3_000);
                self.lab.set_full(one, false);
            }
            Fault::SyncFails => {
                self.lab.switch(one, Switch::SyncFails, true);
                pass_some(random, 200, 2_000);
                self.lab.switch(one, Switch::SyncFails, false);
                // It takes no part before it starts again.
                self.signal(one, "9");
                self.start(&[one]);
            }
            Fault::ClockJump => {
                self.lab.set_clock(one, random.random_range(-100_000..100_000));
                pass_some(random, 500, 3_000);
                self.lab.set_clock(one, 0);
            }
            Fault::ClockDrift => {
                for step in 0..8 {
                    all.iter().for_each(|at| self.lab.set_clock(*at, step * (*at as i64 - 1)));
                    pass_some(random, 100, 400);
                }
                all.iter().for_each(|at| self.lab.set_clock(*at, 0));
            }
            Fault::Stop => {
                self.stop(one);
                pass_some(random, 0, 1_500);
                self.start(&[one]);
            }
            Fault::Lead => {
                // Refused where the others don't agree.
                let asked = self.number(one).map(|number| self.client((one + 1) % self.size()).lead(number));
                drop(asked);
            }
            Fault::Leave if self.setup.partitions.is_some() => self.leave_and_join(one, || {})?,
            Fault::LostDisk if self.setup.partitions.is_some() => {
                // During a move a partition may have two replicas only, and then it needs both.
                self.settle()?;
                self.kill(one);
                self.leave_and_join(one, || {})?;
            }
            Fault::KillDuringMove => self.leave_and_join(one, || {
                let other = (one + random.random_range(1..self.size())) % self.size();
                pass_some(random, 0, 1_500);
                self.kill(other);
                pass_some(random, 0, 1_500);
                self.start(&[other]);
            })?,
            Fault::Leave | Fault::LostDisk => {
                if fault == Fault::LostDisk {
                    self.signal(one, "9");
                }
                self.replace(one);
            }
            Fault::Snapshot => {
                let asked = self.lab.machines[one].run(&format!(
                    "{}kvcli --url unix:///var/lib/kvd/kvd.admin.sock snapshot 2>&1 || true",
                    path(&self.setup.bin_dir)
                ));
                drop(asked);
            }
        }
        Ok(())
    }

    /// Takes a member out, and has its machine join again without a disk.
    pub(crate) fn replace(&self, one: usize) {
        let other = (one + 1) % self.size();
        let Some(number) = self.number(one) else { return self.start(&[one]) };
        if self.leader() == Some(one)
            && let Some(next) = self.number(other)
            && self.client(other).lead(next).is_err()
        {
            return self.start(&[one]);
        }
        if self.client(other).remove_member(number).is_err() {
            // Not now: it goes on with what it has.
            return self.start(&[one]);
        }
        self.signal(one, "9");
        self.join(one, other);
    }

    /// Has a machine join with an empty disk, by way of the member `other`.
    pub(crate) fn join(&self, one: usize, other: usize) {
        self.lab.machines[one].run("rm -rf /var/lib/kvd");
        self.which.start(&self.lab, &self.setup, one, Some(other));
    }
}
