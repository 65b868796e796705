//! Faults of a member's disk and data directory.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use kvd_client::Bytes;

use super::Injection;
use crate::lab::Switch;
use crate::settle::SETTLE;
use crate::time::{pass, until};

/// The number of connections that write concurrently, so that network latency does not limit the write rate.
const WRITERS: usize = 4;

/// The size of the values that use up a journal's preallocated space.
const BALLAST_BYTES: usize = 512 << 10;

/// The total number of bytes to write, which is twice the journal's preallocated space. A member with a full disk
/// therefore cannot store them all.
const BALLAST_BYTES_MAX: usize = 128 << 20;

impl Injection<'_> {
    /// Fills the target member's disk, writes until the member runs out of preallocated journal space, and frees the
    /// disk space. The member must recover without a restart.
    pub(super) fn fill_disk(&mut self) -> Result<(), String> {
        let group = self.group;
        let others = self.others();
        let key = format!("ballast{}", self.context.tag(self.partition()));
        let value = Bytes::from(vec![b'b'; BALLAST_BYTES]);
        let is_done = AtomicBool::new(false);
        let write = || {
            let client = group.client(others[0]);
            let count = BALLAST_BYTES_MAX / group.partition_count() / BALLAST_BYTES / WRITERS + 1;
            // Relaxed ordering is sufficient, because the stop flag guards no other data.
            for _ in (0..count).take_while(|_| !is_done.load(Ordering::Relaxed)) {
                if let Err(error) = self.context.timed(|| client.set(&key, value.clone())) {
                    self.context.note_failure(&error);
                }
            }
        };

        group.lab.set_full(self.target, true);
        thread::scope(|scope| {
            let writers: Vec<_> = (0..WRITERS).map(|_| scope.spawn(write)).collect();
            // Keep writing until the member reports a full disk. A degraded status is not enough, because a member that
            // lags behind this load is also reported as degraded.
            while writers.iter().any(|writer| !writer.is_finished()) && !group.reports_full_disk(self.target) {
                pass(Duration::from_millis(200));
            }
            // Relaxed ordering is sufficient, because the stop flag guards no other data.
            is_done.store(true, Ordering::Relaxed);
        });

        self.expect_failover()?;
        group.lab.set_full(self.target, false);
        Ok(())
    }

    pub(super) fn fail_syncs(&mut self) -> Result<(), String> {
        self.group.lab.switch(self.target, Switch::SyncFails, true);
        self.wait(500, 1_500);
        self.expect_failover()?;
        self.group.lab.switch(self.target, Switch::SyncFails, false);
        // After a failed sync the page cache cannot be trusted, so the member needs a restart.
        self.group.kill(self.target);
        self.group.start(&[self.target])
    }

    pub(super) fn take_snapshot(&self, at: usize) -> Result<(), String> {
        self.group.lab.note(at, "snapshot");
        let client = self.group.client_with_timeout(at, self.group.recovery_limit());
        until(SETTLE, || client.snapshot().map(drop).map_err(|error| error.to_string()))
            .map_err(|why| format!("{} cannot take a snapshot: {why}", self.group.name(at)))
    }

    /// Keeps a follower down until the other replicas have purged the Raft log entries that it lacks.
    ///
    /// A running member retains the entries after its second newest snapshot. A restarted member retains only those after its
    /// newest snapshot, so the other replicas are restarted.
    pub(super) fn fall_behind(&mut self) -> Result<(), String> {
        let group = self.group;
        let (leader, mut replicas) = group.roles(self.partition())?;
        replicas.push(leader);
        replicas.retain(|at| *at != self.target);

        group.kill(self.target);
        let before = self.snapshot_files();
        self.expect_failover()?;
        self.wait(1_000, 1_500);

        thread::scope(|scope| {
            let this = &*self;
            let snapshots: Vec<_> = replicas.iter().map(|at| scope.spawn(move || this.take_snapshot(*at))).collect();
            snapshots.into_iter().try_for_each(|snapshot| snapshot.join().expect("a panic exits the process"))
        })?;
        for at in &replicas {
            group.kill(*at);
        }
        group.start(&replicas)?;
        group.expect_writes(&replicas)?;

        group.start(&[self.target])?;
        group.settle()?;
        until(SETTLE, || {
            if self.snapshot_files().is_subset(&before) {
                return Err(format!(
                    "{} caught up without the snapshot that this fault should force",
                    group.name(self.target)
                ));
            }
            Ok(())
        })
    }

    fn snapshot_files(&self) -> BTreeSet<String> {
        let found =
            self.group.lab.machines[self.target].run("find /var/lib/kvd -name '*.snapshot' 2>/dev/null || true");
        found.lines().map(str::to_owned).collect()
    }

    /// Replaces the target member's data directory with a copy that is a few seconds old.
    pub(super) fn roll_back(&mut self) -> Result<(), String> {
        let group = self.group;
        let machine = &self.group.lab.machines[self.target];

        // A paused process gives a consistent copy, as a snapshot of the file system would.
        group.signal(self.target, "STOP");
        machine.run(&format!(
            "while grep -q '^State:.[RSD]' /proc/{}/task/*/status 2>/dev/null; do sleep 0.01; done
            cp -a /var/lib/kvd /var/lib/copy",
            group.system.process()
        ));
        group.signal(self.target, "CONT");

        group.settle()?;
        self.wait(1_000, 2_000);
        group.kill(self.target);
        // Wait until the other members have committed a write without the target. Otherwise an acknowledged write could
        // exist on only one of them, and the rolled-back member could help to elect a leader that lacks it.
        group.expect_writes(&self.others())?;
        // With partitions, the same applies to the node group, which replicates the function libraries.
        for at in self.others() {
            let client = group.client(at);
            until(SETTLE, || client.libraries().map_err(|error| format!("cannot list the libraries: {error}")))?;
        }

        group.lab.note(self.target, "data directory rolled back");
        machine.run("cd /var/lib && mv kvd/kvd.log copy && rm -r kvd && mv copy kvd");
        group.start(&[self.target])
    }

    /// Deletes the target member's data directory and rejoins the machine without `member remove`. The cluster must
    /// replace the old member ID with the new one.
    pub(super) fn wipe(&mut self) -> Result<(), String> {
        self.group.kill(self.target);
        self.wait(0, 1_500);
        let other = self.any_other();
        self.group.join(self.target, other)
    }
}
