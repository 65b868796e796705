//! Simulated partitions, and the network between them.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::future::pending;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use minicbor::bytes::ByteVec;
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::task::spawn_local;
use tokio::time::timeout;

use crate::cbor::WireKey;
use crate::*;

pub(super) const PARTITIONS: u16 = 3;

/// A partition's state as of one commit.
#[derive(Clone, Default)]
pub(super) struct Data {
    revision: u64,
    /// Every write of each key.
    pub(super) writes: BTreeMap<WireKey, Rc<Vec<Version>>>,
    pub(super) records: BTreeMap<ByteVec, ByteVec>,
}

/// One leadership of a partition. A deposed leader keeps running for a while, but cannot commit.
pub(super) struct Leadership {
    pub(super) participant: Arc<ParticipantState>,
    /// The state that a quorum has replicated.
    pub(super) visible: RefCell<Data>,
    /// The state after each commit that is not yet replicated.
    pending: RefCell<VecDeque<Data>>,
    is_deposed: Cell<bool>,
    knows_deposed: Cell<bool>,
}

pub(super) struct WorldState {
    random: RefCell<SmallRng>,
    /// The leaderships of each partition, oldest first.
    leaderships: RefCell<Vec<Vec<Rc<Leadership>>>>,
    /// Each node's Lamport clock. Node `n` leads partition `n`.
    pub(super) clocks: Vec<Arc<LamportClock>>,
    pub(super) has_faults: Cell<bool>,
}

#[derive(Clone)]
pub(super) struct World(pub(super) Rc<WorldState>);

#[derive(Clone)]
pub(super) struct Replica(World, Rc<Leadership>);

pub(super) async fn pass(ms: u64) {
    let _ = timeout(Duration::from_millis(ms), pending::<()>()).await;
}

impl Data {
    fn version(&self, key: &WireKey) -> Option<Version> {
        self.writes.get(key)?.last().cloned()
    }
}

impl World {
    pub(super) fn start(seed: u64, has_faults: bool) -> World {
        let clocks = (0..PARTITIONS).map(|node| Arc::new(LamportClock::new(node.into()))).collect();
        let random = RefCell::new(SmallRng::seed_from_u64(seed));
        let leaderships = vec![Vec::new(); PARTITIONS.into()].into();
        let world = World(Rc::new(WorldState { random, leaderships, clocks, has_faults: Cell::new(has_faults) }));
        for partition in 0..PARTITIONS {
            world.elect(partition, Data::default());
        }
        world
    }

    pub(super) fn below(&self, end: u64) -> u64 {
        self.0.random.borrow_mut().random_range(0..end)
    }

    /// Returns true with the given probability if faults are enabled.
    pub(super) fn fails(&self, percent: u64) -> bool {
        self.0.has_faults.get() && self.below(100) < percent
    }

    pub(super) async fn delay(&self) {
        pass(1 + self.below(if self.fails(6) { 400 } else { 3 })).await;
    }

    pub(super) fn leadership(&self, partition: u16) -> Rc<Leadership> {
        Rc::clone(self.0.leaderships.borrow()[usize::from(partition)].last().unwrap())
    }

    /// Returns the leader that receives a message, which may be a deposed one.
    pub(super) fn leader(&self, partition: u16) -> Leader<Replica, World> {
        let leaderships = &self.0.leaderships.borrow()[usize::from(partition)];
        let mut deposed = leaderships.iter().find(|leadership| !leadership.knows_deposed.get());
        if deposed.is_some() && !self.fails(30) {
            deposed = None;
        }
        self.leader_in(deposed.or(leaderships.last()).unwrap())
    }

    fn leader_in(&self, leadership: &Rc<Leadership>) -> Leader<Replica, World> {
        Leader {
            participant: Arc::clone(&leadership.participant),
            store: Replica(self.clone(), Rc::clone(leadership)),
            network: self.clone(),
        }
    }

    fn elect(&self, partition: u16, data: Data) {
        let leaderships = &mut self.0.leaderships.borrow_mut()[usize::from(partition)];
        let participant = ParticipantState::new(
            partition,
            leaderships.len() as u64,
            &self.0.clocks[usize::from(partition)],
            &data.records,
        )
        .unwrap();
        let (pending, is_deposed, knows_deposed) = Default::default();
        let leadership = Rc::new(Leadership { participant, visible: data.into(), pending, is_deposed, knows_deposed });
        let leader = self.leader_in(&leadership);
        leaderships.push(leadership);

        spawn_local(async move {
            while !leader.store.1.knows_deposed.get() {
                leader.maintain();
                pass(MAINTENANCE_PERIOD.as_millis() as u64).await;
            }
            leader.participant.end();
        });
    }

    /// Elects a new leader, which keeps a random prefix of the in-flight commits.
    pub(super) fn change_leader(&self, partition: u16) {
        let old = self.leadership(partition);
        let kept = old.pending.borrow().get(self.below(3) as usize).cloned();
        old.is_deposed.set(true);
        self.elect(partition, kept.unwrap_or_else(|| old.visible.borrow().clone()));

        let lag = self.below(1_000);
        spawn_local(async move {
            pass(lag).await;
            old.knows_deposed.set(true);
        });
    }

    /// Delivers a message after a delay. Callers spawn this, so that delivery survives the sender's cancellation.
    async fn deliver(self, partition: u16, message: Message) -> Option<Response> {
        self.delay().await;
        self.leader(partition).handle(message).await
    }
}

impl Network for World {
    async fn call(&self, partition: u16, message: Message) -> Result<Response, CallError> {
        for _ in 0..8 {
            if message.is_repeatable() && self.fails(10) {
                let world = self.clone();
                let message = message.clone();
                spawn_local(async move {
                    pass(world.below(300)).await;
                    world.deliver(partition, message).await
                });
            }

            if self.fails(2) {
                return Err(CallError::Unknown);
            }

            let response = spawn_local(self.clone().deliver(partition, message.clone())).await.unwrap();
            self.delay().await;
            match response {
                Some(_) if self.fails(4) => return Err(CallError::Unknown),
                Some(response) => return Ok(response),
                None => {}
            }
        }
        Err(CallError::NotDone)
    }
}

impl Replica {
    fn newest(&self) -> Data {
        self.1.pending.borrow().back().unwrap_or(&self.1.visible.borrow()).clone()
    }

    /// Simulates replication, and returns whether a quorum received this revision.
    async fn reaches(&self, revision: u64) -> bool {
        self.0.delay().await;
        while !self.1.is_deposed.get() && self.1.visible.borrow().revision < revision {
            self.1.visible.replace(self.1.pending.borrow_mut().pop_front().unwrap());
        }
        self.1.visible.borrow().revision >= revision
    }
}

impl Store for Replica {
    async fn read(&self, request: &KeyRequest, is_held: bool) -> Result<ReadResult, Rejection> {
        let data = if is_held { self.newest() } else { self.1.visible.borrow().clone() };
        let versions = request.keys.keys().map(|key| data.version(key)).collect();
        let reserve_bytes = if self.0.fails(3) { request.reserve_bytes } else { u64::MAX };
        Ok(ReadResult { versions, revision: data.revision, available_bytes: reserve_bytes, ..ReadResult::default() })
    }

    async fn unchanged_at(&self, seen: &ReadVersions) -> Option<u64> {
        let data = self.1.visible.borrow();
        let mut writes = seen.keys.keys().filter_map(|key| data.writes.get(key)?.last());
        (data.revision >= seen.revision && writes.all(|Version(_, revision)| *revision <= seen.revision))
            .then_some(data.revision)
    }

    async fn commit(&self, change: Option<&Change>, updates: RecordUpdates) -> Result<Applied, NotCommitted> {
        if self.1.knows_deposed.get() {
            return Err(NotCommitted::Deposed);
        }
        if self.0.fails(2) {
            return Err(NotCommitted::Refused(Rejection { problem: "".into(), text: "the disk is full".to_owned() }));
        }

        let mut data = self.newest();
        data.revision += 1;
        if let Some(Change::Keys(keys)) = change {
            for (key, value) in keys {
                Rc::make_mut(data.writes.entry(key.clone()).or_default())
                    .push(Version(value.clone().unwrap(), data.revision));
            }
        }

        for (key, value) in updates {
            match value {
                Some(value) => data.records.insert(key, value),
                None => data.records.remove(&key),
            };
        }

        let revision = data.revision;
        self.1.pending.borrow_mut().push_back(data);
        if self.reaches(revision).await { Ok(Applied { revision, deleted: 0 }) } else { Err(NotCommitted::Unknown) }
    }

    async fn confirm(&self) -> bool {
        self.reaches(self.newest().revision).await && !self.1.is_deposed.get()
    }
}
