//! Faults of a member's process: signals, CPU starvation, wrong clocks and a very large request.

use std::thread;
use std::time::Duration;

use kvd_client::Bytes;
use rand::RngExt as _;

use super::Injection;
use crate::systems::Setup;
use crate::time::pass;

/// The default of `limits.value_bytes_max`.
const LARGE_VALUE_BYTES: usize = 64 << 20;

/// The CPU limit, in percent of a core, under which a restarted member must be able to recover.
const RESTART_PERCENT: u32 = 50;

impl Injection<'_> {
    pub(super) fn kill(&mut self) -> Result<(), String> {
        self.group.kill(self.target);
        self.wait(0, 2_500);
        self.group.start(&[self.target])
    }

    pub(super) fn kill_leader(&mut self) -> Result<(), String> {
        self.group.kill(self.target);
        self.wait(500, 2_500);
        self.expect_failover()?;
        self.group.start(&[self.target])
    }

    pub(super) fn kill_all(&mut self) -> Result<(), String> {
        let all = self.group.except(&[]);
        for at in &all {
            self.group.kill(*at);
        }
        self.wait(0, 500);
        self.group.start(&all)
    }

    pub(super) fn pause(&mut self, members: &[usize]) -> Result<(), String> {
        for at in members {
            self.group.signal(*at, "STOP");
        }
        self.wait(200, 3_000);
        for at in members {
            self.group.signal(*at, "CONT");
        }
        Ok(())
    }

    /// Pauses a member until its lease has ended and, if it is the leader, until it has been replaced. When it resumes, client
    /// requests reach it before messages from the other members do.
    pub(super) fn wake_isolated(&mut self) -> Result<(), String> {
        self.group.signal(self.target, "STOP");
        for other in self.others() {
            self.group.lab.cut(other, self.target, 100);
        }
        self.wait(3_000, 4_500);

        self.group.signal(self.target, "CONT");
        self.wait(300, 1_000);
        self.group.lab.heal();
        Ok(())
    }

    pub(super) fn stop(&mut self) -> Result<(), String> {
        self.group.stop(self.target);
        self.wait(0, 1_500);
        self.group.start(&[self.target])
    }

    pub(super) fn terminate(&mut self) -> Result<(), String> {
        self.wait(0, 1_000);
        self.group.signal(self.target, "TERM");
        self.group.wait_for_exit(self.target)?;
        self.wait(500, 1_500);
        self.group.start(&[self.target])
    }

    pub(super) fn starve(&mut self) -> Result<(), String> {
        if self.random.random() {
            self.on_leader()?;
        }

        let lab = &self.group.lab;
        let process = self.group.system.process();
        lab.cap(self.target, process, Some(self.random.random_range(2..10)));
        self.wait(3_000, 6_000);
        let written = self.group.expect_writes(&self.others());
        lab.cap(self.target, process, None);
        written
    }

    pub(super) fn restart_starved(&mut self) -> Result<(), String> {
        let (group, lab) = (self.group, &self.group.lab);
        group.kill(self.target);
        self.wait(1_000, 3_000);

        let setup = Setup { prelude: lab.cap_script(self.target, "$$", Some(RESTART_PERCENT)), ..group.setup.clone() };
        group.system.start(lab, &setup, self.target, None)?;
        group.settle().map_err(|why| format!("with {RESTART_PERCENT}% of a core: {why}"))?;
        lab.cap(self.target, group.system.process(), None);
        Ok(())
    }

    /// Kills a majority, but not the leader. Writes at the leader must fail rather than succeed or hang.
    pub(super) fn lose_quorum(&mut self) -> Result<(), String> {
        let group = self.group;
        let context = self.context;
        let leader = self.target;
        let killed = &self.others()[..group.size().div_ceil(2)];
        for at in killed {
            group.kill(*at);
        }

        let key = context.key(self.partition(), "no-quorum");
        let is_acknowledged = thread::scope(|scope| {
            let by_rest = scope.spawn(|| context.timed(|| group.client(leader).set(&key, "1")).is_ok());
            let by_resp =
                context.timed(|| group.system.client(group.name(leader)).set(&[(key.clone(), "1".to_owned())]));
            by_rest.join().expect("a panic exits the process") || by_resp[0].is_ok()
        });
        if is_acknowledged {
            return Err(format!("{} acknowledged a write without a quorum", group.name(leader)));
        }

        group.expect_degraded(&[leader])?;
        group.start(killed)
    }

    pub(super) fn jump_clock(&mut self) -> Result<(), String> {
        if self.random.random() {
            self.on_leader()?;
        }
        let ahead_s = self.random.random_range(10..100_000) * if self.random.random() { 1 } else { -1 };
        let lab = &self.group.lab;
        self.briefly(|at, is_on| lab.set_clock(at, if is_on { ahead_s } else { 0 }))
    }

    pub(super) fn drift_clocks(&mut self) -> Result<(), String> {
        let lab = &self.group.lab;
        let all = self.group.except(&[]);
        for step in 0..8 {
            for at in &all {
                lab.set_clock(*at, step * (*at as i64 - 1));
            }
            self.wait(100, 400);
        }

        for at in &all {
            lab.set_clock(*at, 0);
        }
        Ok(())
    }

    /// Writes the largest value that the default settings allow. The write must succeed and cause no election.
    pub(super) fn put_large_value(&mut self) -> Result<(), String> {
        let group = self.group;
        let client = self.group.client(self.target);
        let key = format!("large{}", self.context.tag(self.partition()));

        // The term of a partition is not exposed, so an election there is visible only as a change of leader.
        let leadership = || -> Result<_, String> {
            let term = client.cluster().map_err(|error| error.to_string())?.term;
            Ok((term, group.name(group.roles(self.partition())?.0)))
        };
        let before = leadership()?;
        let expect_same_leader = || match leadership()? {
            after if after == before => Ok(()),
            after => Err(format!("a PUT of 64 MiB changed the term and leader from {before:?} to {after:?}")),
        };

        thread::scope(|scope| {
            let value = Bytes::from(vec![b'v'; LARGE_VALUE_BYTES]);
            let put = scope.spawn(|| self.context.timed(|| group.client(self.target).set(&key, value)));
            while !put.is_finished() {
                expect_same_leader()?;
                pass(Duration::from_millis(200));
            }
            put.join().expect("a panic exits the process").map_err(|error| format!("a PUT of 64 MiB failed: {error}"))
        })?;

        // The slower follower may still be receiving the value.
        group.settle()?;
        expect_same_leader()?;
        client.delete(&key).map(drop).map_err(|error| format!("cannot delete the large value: {error}"))
    }
}
