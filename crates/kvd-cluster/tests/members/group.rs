//! A group of members in one process, each with a simulated disk: how they are started, stopped and lost.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use kvd_cluster::{Cluster, Peer, Settings, found, join};
use kvd_engine::{Config, Engine, Schedule};
use kvd_journal::{Disk, Error, Options, Policy};
use kvd_testkit::disk::SimDisk;
use kvd_types::{Command, Database, Epoch, Key, Reply, Revision, Set};

use crate::members::network::{Network, address};
use crate::members::time;

/// Short, so that leaders change often.
const PATIENCE: Duration = Duration::from_millis(150);

pub(crate) fn options(life: u64) -> Options {
    Options { epoch: Epoch(7), entropy: life, segment_bytes: 1 << 20, policy: Policy::Always }
}

pub(crate) fn config() -> Config {
    Config { history: 1_000, ..Config::default() }
}

fn peer(id: u64) -> Peer {
    Peer { address: address(id) }
}

/// A member that runs.
pub(crate) struct Running {
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) engine: Engine,
}

pub(crate) struct Group {
    pub(crate) network: Network,
    pub(crate) disks: BTreeMap<u64, SimDisk>,
    pub(crate) running: BTreeMap<u64, Running>,
    lives: u64,
    election_timeout: Duration,
}

impl Group {
    /// One member, whose store was one by itself before.
    pub(crate) async fn found(seed: u64, disk: SimDisk) -> Group {
        Group::found_with(seed, disk, PATIENCE).await
    }

    pub(crate) async fn found_with(seed: u64, disk: SimDisk, election_timeout: Duration) -> Group {
        let shared: Arc<dyn Disk> = Arc::new(disk.clone());
        bootstrap(&shared, config(), options(1), peer(1), 1_000).unwrap();
        drop(shared);
        let disks = BTreeMap::from([(1, disk)]);
        let mut group =
            Group { network: Network::new(seed), disks, running: BTreeMap::new(), lives: 1, election_timeout };
        group.start(1).await;
        group
    }

    /// Three of them.
    pub(crate) async fn of_three(seed: u64) -> Group {
        let mut group = Group::found(seed, SimDisk::new()).await;
        for id in [2, 3] {
            group.add(id).await;
        }
        group
    }

    pub(crate) async fn start(&mut self, id: u64) {
        self.lives += 1;
        let disk: Arc<dyn Disk> = Arc::new(self.disks[&id].clone());
        let open = async || match Engine::recover_member(
            config(),
            Arc::clone(&disk),
            options(self.lives),
            1_000,
            1,
            &|_| {},
        ) {
            // Some task of the life before still has it for a moment.
            Err(Error::InUse { .. }) => None,
            opened => Some(opened.unwrap()),
        };
        let member = time::until("the directory", open).await;
        let engine = member.engine.clone();
        let settings = Settings { election_timeout: self.election_timeout, kept_entries: 20, newest_bytes: 16 << 20 };
        let cluster = Cluster::start(member, disk, self.network.carrier(id), settings, Box::new(|_| {})).await.unwrap();
        self.network.join(id, &cluster);
        self.running.insert(id, Running { cluster, engine });
    }

    /// Ends a member in order.
    pub(crate) async fn stop(&mut self, id: u64) {
        self.network.leave(id);
        let Running { cluster, engine } = self.running.remove(&id).unwrap();
        drop(engine);
        // Whoever asks it something has it for a moment.
        time::until("the last question to a member", async || (Arc::strong_count(&cluster) == 1).then_some(())).await;
        cluster.shutdown().await;
    }

    /// Cuts a member's power: what was not synced is gone or torn.
    pub(crate) async fn lose_power(&mut self, id: u64, seed: u64) {
        // At once: what it tells others from here on must not come from its disk.
        self.disks[&id].cut_power_after(0);
        self.stop(id).await;
        let disk = self.disks[&id].after_power_cut(seed);
        self.disks.insert(id, disk);
    }

    /// A new member, with a snapshot of the leader.
    pub(crate) async fn add(&mut self, id: u64) {
        let disk = SimDisk::new();
        let shared: Arc<dyn Disk> = Arc::new(disk.clone());
        let members: Vec<String> = self.running.keys().map(|id| peer(*id).address).collect();
        join(self.network.carrier(id), &members, &shared, options(1), 1_000, || {}).await.unwrap();
        drop(shared);
        self.disks.insert(id, disk);
        self.start(id).await;
        self.running[&id].cluster.join_as_voter(peer(id), &members).await.unwrap();
    }

    /// The files of a member.
    pub(crate) fn names(&self, id: u64) -> Vec<String> {
        self.disks[&id].names()
    }

    /// Has a member make a snapshot, and shorten its log by that.
    pub(crate) async fn snapshot(&self, id: u64) {
        let Running { cluster, engine } = &self.running[&id];
        let engine = engine.clone();
        let make = move || {
            let mut schedule = Schedule::new(u64::MAX, Duration::MAX, 0);
            schedule.take_snapshot(&engine, &mut engine.worker(), &|| true, &|| 0).map(drop)
        };
        match tokio::task::spawn_blocking(make).await.unwrap() {
            // Another member leads: there may be none.
            Ok(()) | Err(Error::LeadershipChanged) => cluster.on_snapshot_taken().await,
            Err(error) => panic!("a snapshot: {error}"),
        }
    }

    /// Opens the stores again for which another member's snapshot has come. Returns how many.
    pub(crate) async fn reopen(&mut self) -> usize {
        let is_replaced = |member: &Running| member.cluster.is_replaced().now_or_never().is_some();
        let replaced = self.running.iter().filter(|(_, member)| is_replaced(member));
        let replaced: Vec<u64> = replaced.map(|(id, _)| *id).collect();
        for id in &replaced {
            self.stop(*id).await;
            self.start(*id).await;
        }
        replaced.len()
    }

    /// The member that leads, when there is one.
    pub(crate) async fn leader(&self) -> u64 {
        let leads = async || self.running.iter().find(|(_, member)| member.cluster.is_leader()).map(|(id, _)| *id);
        time::until("a leader", leads).await
    }

    /// Waits until all members have what the leader has.
    pub(crate) async fn settle(&mut self) {
        let mut has_written = false;
        let is_settled = async || {
            self.reopen().await;
            // Only once: followers learn of a commit after the leader, so each further write would leave them behind again.
            if !has_written {
                let leader = self.leader().await;
                write(&self.running[&leader].engine, "settled", "1").await.ok()?;
                has_written = true;
            }
            let states = self.running.values().map(|member| (member.cluster.applied(), member.engine.revision()));
            let states: Vec<_> = states.collect();
            states.iter().all(|state| *state == states[0]).then_some(())
        };
        time::until("one state of all members", is_settled).await;
    }
}

/// `name@3` is a key of database 3.
fn key(name: &str) -> Key<'static> {
    let (name, database) =
        name.split_once('@').map_or((name, Database::ZERO), |(name, at)| (name, at.parse().unwrap()));
    Key::new(name.as_bytes().to_vec()).unwrap().in_database(database)
}

/// Writes by a member, and waits until that is decided.
pub(crate) async fn write(engine: &Engine, name: &str, value: &str) -> Result<Revision, kvd_types::Error> {
    let (position, revision) = {
        let mut worker = engine.worker();
        let set = Set::new(key(name), value.to_owned());
        let Reply::Set { revision, .. } = engine.execute(&mut worker, &Command::Set(set))? else { panic!("a set") };
        (worker.position(), revision)
    };
    engine.reached(position).await.map(|()| revision)
}

/// What readers of a member see.
pub(crate) fn read(engine: &Engine, name: &str) -> Option<String> {
    let mut worker = engine.worker();
    engine.get_with(&mut worker, name.as_bytes(), |found| {
        found.map(|found| String::from_utf8(found.entry().value.to_vec()).unwrap())
    })
}

/// What a key had at a revision.
pub(crate) fn read_at(engine: &Engine, name: &str, revision: Revision) -> Option<String> {
    match engine.execute(&mut engine.worker(), &Command::GetAt { key: key(name), revision }) {
        Ok(Reply::Got { entry, .. }) => entry.map(|entry| String::from_utf8(entry.value.to_vec()).unwrap()),
        other => panic!("{name} at {revision}: {other:?}"),
    }
}
