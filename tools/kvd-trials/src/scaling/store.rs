//! Starts a partitioned store on one machine, adds nodes to it, and fills it with keys.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::Path;
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use kvd_client::{Error, Key, Set, blocking};
use kvd_testkit::{Machine, Network};
use kvd_types::Partitions;

use crate::group::Group;
use crate::lab::Lab;
use crate::load;
use crate::systems::{Setup, System, WITHOUT_FAULTS};
use crate::time::until;

/// How long replicas may take to move.
const MOVE: Duration = Duration::from_secs(400);

/// The number of keys written at a time across all partitions.
const CHUNK: u64 = 2_400;

/// The number of clients that load the initial data.
const WRITERS: usize = 4;

pub(super) struct Store {
    pub(super) group: Group,
    /// The unused machines, as a stack.
    spare: Vec<Machine>,
}

impl Store {
    /// Creates `nodes_max` machines without starting any server.
    pub(super) fn new(network: Network, bin_dir: &Path, nodes_max: usize) -> Store {
        let mut lab = Lab::on_disk(network, None);
        for _ in 0..nodes_max {
            lab.add();
        }
        let spare = lab.machines.drain(..).rev().collect();
        Store { group: Group { lab, system: System::Kvd, setup: Setup::of(bin_dir) }, spare }
    }

    /// Replaces the current store with an empty one on a single node. See [`Setup`] for `wrapper` and `flags`.
    pub(super) fn begin(&mut self, partitions: u16, wrapper: &str, flags: &str) -> anyhow::Result<()> {
        for at in 0..self.group.size() {
            self.group.kill(at);
        }
        while let Some(last) = self.group.size().checked_sub(1) {
            self.group.wipe(last);
            self.spare.extend(self.group.lab.machines.pop());
        }

        let setup = &mut self.group.setup;
        setup.partitions = Some(Partitions::new(partitions).context("invalid number of partitions")?);
        setup.wrapper = format!("{WITHOUT_FAULTS} {wrapper}");
        setup.flags = flags.to_owned();

        self.group.lab.machines.extend(self.spare.pop());
        System::Kvd.begin(&self.group.lab, &self.group.setup).map_err(anyhow::Error::msg)?;
        self.settle()
    }

    /// Adds nodes until the cluster has `size` nodes, and waits until the replicas have moved.
    pub(super) fn grow(&mut self, size: usize) -> anyhow::Result<()> {
        for at in self.group.size()..size {
            self.group.lab.machines.push(self.spare.pop().context("no spare machine is left")?);
            self.group.join(at, 0).map_err(anyhow::Error::msg)?;
        }
        self.settle()
    }

    /// Waits until all replicas and leaders are placed.
    pub(super) fn settle(&self) -> anyhow::Result<()> {
        until(MOVE, || self.group.is_settled())
            .map_err(|why| anyhow!("the cluster of {} nodes did not stabilize: {why}", self.group.size()))
    }

    /// Prints the end of each node's log.
    pub(super) fn print_logs(&self) {
        for machine in &self.group.lab.machines {
            let log = machine.run("tail --lines=40 /var/lib/kvd/kvd.log || true");
            anstream::eprintln!("{}:\n{log}", machine.address());
        }
    }

    /// Sets or removes the CPU limit of every node.
    pub(super) fn cap(&self, percent: Option<u32>) {
        for at in 0..self.group.size() {
            self.group.lab.cap(at, System::Kvd.process(), percent);
        }
    }

    /// Groups key numbers by partition.
    pub(super) fn split(&self, numbers: Range<u64>) -> BTreeMap<u16, Vec<u64>> {
        let partitions = self.group.setup.partitions.expect("the store has been started");
        let mut split = BTreeMap::<_, Vec<_>>::new();
        for number in numbers {
            split.entry(partitions.of(load::key(number).as_bytes())).or_default().push(number);
        }
        split
    }

    /// Writes the keys numbered `0..keys`.
    pub(super) fn fill(&self, keys: u64, value_bytes: usize) -> Result<(), Error> {
        let write = |writer: usize| {
            let client = self.group.client(writer % self.group.size());
            let firsts = (0..keys.div_ceil(CHUNK)).skip(writer).step_by(WRITERS).map(|chunk| chunk * CHUNK);
            let mut batches = firsts.flat_map(|first| self.split(first..keys.min(first + CHUNK)).into_values());
            batches.try_for_each(|numbers| set(&client, &numbers, value_bytes))
        };
        thread::scope(|scope| {
            let writers: Vec<_> = (0..WRITERS).map(|writer| scope.spawn(move || write(writer))).collect();
            writers.into_iter().try_for_each(|writer| writer.join().expect("it does not panic"))
        })
    }
}

/// Sets keys of one partition in one commit.
pub(super) fn set(client: &blocking::Client, numbers: &[u64], value_bytes: usize) -> Result<(), Error> {
    let value = kvd_client::Bytes::from("v".repeat(value_bytes));
    let set = |number: &u64| Set::new(Key::new(load::key(*number).into_bytes()).expect("it is short"), value.clone());
    client.set_many(numbers.iter().map(set).collect()).map(drop)
}
