//! An in-process Raft group on simulated disks, with helpers to start, stop and crash its members.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::FutureExt as _;
use kvd_cluster::{Cluster, Peer, Settings, bootstrap, join};
use kvd_engine::{Config, Engine, Schedule};
use kvd_journal::{Disk, Error, Options, Policy};
use kvd_testkit::disk::SimDisk;
use kvd_types::{Command, Database, Epoch, Key, Reply, Revision, Set};

use crate::members::network::{Network, address};
use crate::members::time;

/// An election timeout for tests in which the leader should change often.
pub(crate) const SHORT_ELECTION: Duration = Duration::from_millis(150);

/// An election timeout for tests that expect the leader to stay, even on a busy machine.
pub(crate) const LONG_ELECTION: Duration = Duration::from_secs(2);

static OVERLAPS: AtomicU64 = AtomicU64::new(0);

/// Returns the number of batches that the members in this process have proposed while an earlier one was in flight.
pub(crate) fn overlaps() -> u64 {
    OVERLAPS.load(Ordering::Relaxed) // a count that publishes no data
}

pub(crate) fn options(entropy: u64) -> Options {
    Options { epoch: Epoch(7), entropy, segment_bytes: 1 << 20, policy: Policy::Always }
}

pub(crate) fn config() -> Config {
    Config { history: 1_000, ..Config::default() }
}

fn peer(id: u64) -> Peer {
    Peer { address: address(id) }
}

pub(crate) struct Running {
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) engine: Engine,
}

pub(crate) struct Group {
    pub(crate) network: Network,
    pub(crate) disks: BTreeMap<u64, SimDisk>,
    pub(crate) running: BTreeMap<u64, Running>,
    starts: u64,
    election_timeout: Duration,
}

impl Group {
    /// Bootstraps a single-member cluster from the standalone store on `disk`.
    pub(crate) async fn bootstrap(seed: u64, disk: SimDisk, election_timeout: Duration) -> Group {
        let shared: Arc<dyn Disk> = Arc::new(disk.clone());
        bootstrap(&shared, config(), options(1), peer(1), 1_000).unwrap();
        drop(shared);
        let disks = BTreeMap::from([(1, disk)]);
        let mut group =
            Group { network: Network::new(seed), disks, running: BTreeMap::new(), starts: 1, election_timeout };
        group.start(1).await;
        group
    }

    pub(crate) async fn of_three(seed: u64, election_timeout: Duration) -> Group {
        Group::of_three_apart(seed, election_timeout, Duration::ZERO).await
    }

    /// Starts three members whose messages take at least `one_way`.
    pub(crate) async fn of_three_apart(seed: u64, election_timeout: Duration, one_way: Duration) -> Group {
        let mut group = Group::bootstrap(seed, SimDisk::new(), election_timeout).await;
        group.network.set_delay(one_way);
        for id in [2, 3] {
            group.add(id).await;
        }
        group
    }

    pub(crate) async fn start(&mut self, id: u64) {
        self.starts += 1;
        let disk: Arc<dyn Disk> = Arc::new(self.disks[&id].clone());
        let open =
            async || match Engine::recover_member(config(), Arc::clone(&disk), options(self.starts), 1_000, 1, &|_| {})
            {
                // A task of the previous instance may briefly still hold the directory lock.
                Err(Error::InUse { .. }) => None,
                opened => Some(opened.unwrap()),
            };
        let member = time::until("the directory", open).await;

        let engine = member.engine.clone();
        let on_overlap = || _ = OVERLAPS.fetch_add(1, Ordering::Relaxed); // a count that publishes no data
        let settings =
            Settings { election_timeout: self.election_timeout, newest_bytes: 16 << 20, on_commit: drop, on_overlap };
        let cluster =
            Cluster::start(member, disk, self.network.transport(id), settings, Box::new(|_| {})).await.unwrap();
        self.network.join(id, &cluster);
        self.running.insert(id, Running { cluster, engine });
    }

    /// Shuts a member down cleanly.
    pub(crate) async fn stop(&mut self, id: u64) {
        self.network.leave(id);
        let Running { cluster, engine } = self.running.remove(&id).unwrap();
        drop(engine);
        // In-flight requests briefly hold references to the member.
        time::until("the member's last request to finish", async || (Arc::strong_count(&cluster) == 1).then_some(()))
            .await;
        cluster.shutdown().await;
    }

    /// Restarts all members with another election timeout.
    pub(crate) async fn restart_with(&mut self, election_timeout: Duration) {
        self.election_timeout = election_timeout;
        let ids: Vec<u64> = self.running.keys().copied().collect();
        for id in &ids {
            self.stop(*id).await;
        }
        for id in ids {
            self.start(id).await;
        }
    }

    /// Cuts a member's power, so that unsynced data is lost or torn.
    pub(crate) async fn lose_power(&mut self, id: u64, seed: u64) {
        // Fail the disk first, so that the member cannot acknowledge anything else as durable while it stops.
        self.disks[&id].cut_power_after(0);
        self.stop(id).await;
        let disk = self.disks[&id].after_power_cut(seed);
        self.disks.insert(id, disk);
    }

    /// Adds a new voter, initialised from the leader's snapshot.
    pub(crate) async fn add(&mut self, id: u64) {
        let disk = SimDisk::new();
        let shared: Arc<dyn Disk> = Arc::new(disk.clone());
        let members: Vec<String> = self.running.keys().map(|id| peer(*id).address).collect();
        join(self.network.transport(id), &members, &shared, options(1), 1_000, || {}).await.unwrap();
        drop(shared);

        self.disks.insert(id, disk);
        self.start(id).await;
        self.running[&id].cluster.join_as_voter(peer(id), &members).await.unwrap();
    }

    /// Returns the names of a member's files.
    pub(crate) fn names(&self, id: u64) -> Vec<String> {
        self.disks[&id].names()
    }

    /// Makes a member take a snapshot and purge its log.
    pub(crate) async fn snapshot(&self, id: u64) {
        let Running { cluster, engine } = &self.running[&id];
        let engine = engine.clone();
        let take_snapshot = move || {
            let mut schedule = Schedule::new(u64::MAX, Duration::MAX, 0);
            schedule.take_snapshot(&engine, &mut engine.worker(), &|| true, &|| 0).map(drop)
        };
        match tokio::task::spawn_blocking(take_snapshot).await.unwrap() {
            // If leadership has changed, the snapshot may have been abandoned.
            Ok(()) | Err(Error::LeadershipChanged) => cluster.compact_log().await.unwrap(),
            Err(error) => panic!("a snapshot: {error}"),
        }
    }

    /// Waits until a member has only two snapshots. A leader keeps more for a follower that has responded recently.
    pub(crate) async fn wait_until_purged(&self, id: u64) {
        let is_purged = async || {
            self.running[&id].cluster.compact_log().await.unwrap();
            (self.names(id).iter().filter(|name| name.ends_with(".snapshot")).count() <= 2).then_some(())
        };
        time::until("the log to be purged", is_purged).await;
    }

    /// Restarts the members that have received a snapshot from another member. Returns their number.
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

    /// Waits until there is a leader and returns its ID.
    pub(crate) async fn leader(&self) -> u64 {
        let leads = async || self.running.iter().find(|(_, member)| member.cluster.is_leader()).map(|(id, _)| *id);
        time::until("a leader", leads).await
    }

    /// Waits until a leader commits a write, and returns its ID. That member has all earlier commits.
    pub(crate) async fn working_leader(&mut self) -> u64 {
        let has_written = async || {
            self.reopen().await;
            let leader = self.leader().await;
            write(&self.running[&leader].engine, "settled", "1").await.ok().map(|_| leader)
        };

        time::until("a leader that commits a write", has_written).await
    }

    /// Waits until all members have caught up with the leader.
    pub(crate) async fn settle(&mut self) {
        // Write only once: followers learn of a commit after the leader, so each further write would leave them behind
        // again.
        self.working_leader().await;

        let is_settled = async || {
            self.reopen().await;
            let states = self.running.values().map(|member| (member.cluster.applied(), member.engine.revision()));
            let states: Vec<_> = states.collect();
            states.iter().all(|state| *state == states[0]).then_some(())
        };

        time::until("all members to converge", is_settled).await;
    }
}

/// Parses a key name. `name@3` denotes a key in database 3.
pub(crate) fn key(name: &str) -> Key<'static> {
    let (name, database) =
        name.split_once('@').map_or((name, Database::ZERO), |(name, at)| (name, at.parse().unwrap()));
    Key::new(name.as_bytes().to_vec()).unwrap().in_database(database)
}

/// Writes a key through a member and waits until the write is committed.
pub(crate) async fn write(engine: &Engine, name: &str, value: &str) -> Result<Revision, kvd_types::Error> {
    commit(engine, Set::new(key(name), value.to_owned())).await
}

/// Like [`write`], with all options of a `Set`.
pub(crate) async fn commit(engine: &Engine, set: Set<'_>) -> Result<Revision, kvd_types::Error> {
    let (position, revision) = {
        let mut worker = engine.worker();
        let Reply::Set { revision, .. } = engine.execute(&mut worker, &Command::Set(set))? else {
            panic!("expected a Set reply")
        };
        (worker.position(), revision)
    };
    engine.reached(position).await.map(|()| revision)
}

/// Reads a key from a member's local state.
pub(crate) fn read(engine: &Engine, name: &str) -> Option<String> {
    let mut worker = engine.worker();
    engine.get_with(&mut worker, name.as_bytes(), |found| {
        found.map(|found| String::from_utf8(found.entry().value.to_vec()).unwrap())
    })
}

/// Returns the value of a key at a past revision.
pub(crate) fn read_at(engine: &Engine, name: &str, revision: Revision) -> Option<String> {
    match engine.execute(&mut engine.worker(), &Command::GetAt { key: key(name), revision }) {
        Ok(Reply::Got { entry, .. }) => entry.map(|entry| String::from_utf8(entry.value.to_vec()).unwrap()),
        other => panic!("{name} at {revision}: {other:?}"),
    }
}
