//! An in-memory network that can delay, drop or block messages in either direction. As on a connection, the requests of
//! one kind to one member arrive in order.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use bytes::Bytes;
use kvd_cluster::{Cluster, Kind, Peer, ResponseFuture, Transport};
use kvd_journal::GatherBuffer;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use tokio::sync::oneshot;

use crate::members::time;

/// A handle to the simulated network. Clones share the same state.
#[derive(Clone)]
pub(crate) struct Network(Arc<Mutex<State>>);

struct State {
    members: BTreeMap<u64, Weak<Cluster>>,
    /// The blocked links, as (sender, receiver).
    cut: BTreeSet<(u64, u64)>,
    /// The kinds of request that a link drops, with its sender and receiver.
    blocked: Vec<(u64, u64, Kind)>,
    /// A further delay of the responses to one kind of request.
    late_responses: Option<(Kind, Duration)>,
    /// The percentage of messages that are lost.
    lost_of_100: u32,
    late_us_max: u64,
    /// A fixed delay added to every message.
    delay: Duration,
    /// A further delay of the messages to and from one member.
    slow: Option<(u64, Duration)>,
    /// Reports that the latest request of each sender, receiver and kind has arrived or is lost.
    latest: HashMap<(u64, u64, Kind), oneshot::Receiver<()>>,
    /// The size of all appends that were sent on replication connections.
    appended_bytes: usize,
    /// The feature levels that replace those in the responses of members.
    levels: BTreeMap<u64, u8>,
    random: SmallRng,
}

impl Network {
    pub(crate) fn new(seed: u64) -> Network {
        let random = SmallRng::seed_from_u64(seed);
        let members = BTreeMap::new();
        let cut = BTreeSet::new();
        Network(Arc::new(Mutex::new(State {
            members,
            cut,
            blocked: Vec::new(),
            late_responses: None,
            lost_of_100: 0,
            late_us_max: 300,
            delay: Duration::ZERO,
            slow: None,
            latest: HashMap::new(),
            appended_bytes: 0,
            levels: BTreeMap::new(),
            random,
        })))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn join(&self, id: u64, member: &Arc<Cluster>) {
        self.state().members.insert(id, Arc::downgrade(member));
    }

    pub(crate) fn members(&self) -> Vec<Arc<Cluster>> {
        self.state().members.values().filter_map(Weak::upgrade).collect()
    }

    /// Routes the address of machine `id` to another machine's member, as a stale DNS record would.
    pub(crate) fn misdirect(&self, id: u64, to: u64) {
        let mut state = self.state();
        let member = state.members[&to].clone();
        state.members.insert(id, member);
    }

    pub(crate) fn leave(&self, id: u64) {
        self.state().members.remove(&id);
    }

    /// Blocks all messages from `from` to `to`.
    pub(crate) fn cut(&self, from: u64, to: u64) {
        self.state().cut.insert((from, to));
    }

    /// Blocks all messages to and from a member.
    pub(crate) fn isolate(&self, id: u64) {
        let mut state = self.state();
        let links: Vec<_> = state.members.keys().flat_map(|other| [(id, *other), (*other, id)]).collect();
        state.cut.extend(links);
    }

    /// Drops the requests of one kind from `from` to `to`.
    pub(crate) fn block(&self, from: u64, to: u64, kind: Kind) {
        self.state().blocked.push((from, to, kind));
    }

    /// Delays the responses to one kind of request further. A link that is cut meanwhile still delivers them.
    pub(crate) fn delay_responses(&self, kind: Kind, delay: Duration) {
        self.state().late_responses = Some((kind, delay));
    }

    pub(crate) fn set_losses(&self, lost_of_100: u32) {
        self.state().lost_of_100 = lost_of_100;
    }

    pub(crate) fn set_delay(&self, one_way: Duration) {
        self.state().delay = one_way;
    }

    /// Delays the messages to and from one member further.
    pub(crate) fn slow_down(&self, id: u64, one_way: Duration) {
        self.state().slow = Some((id, one_way));
    }

    /// Makes member `id` report this feature level, which must be below 24.
    pub(crate) fn set_level(&self, id: u64, level: u8) {
        self.state().levels.insert(id, level);
    }

    pub(crate) fn appended_bytes(&self) -> usize {
        self.state().appended_bytes
    }

    /// Restores all links and stops dropping messages.
    pub(crate) fn heal(&self) {
        let mut state = self.state();
        state.cut.clear();
        state.blocked.clear();
        state.late_responses = None;
        state.lost_of_100 = 0;
        state.slow = None;
    }

    /// Returns the transport through which member `id` sends requests.
    pub(crate) fn transport(&self, id: u64) -> Arc<dyn Transport> {
        Arc::new(From { network: self.clone(), id })
    }

    /// Returns a message's delay in microseconds, or `None` if the message is lost.
    fn send(&self, from: u64, to: u64) -> Option<u64> {
        let mut state = self.state();
        let late_us_max = state.late_us_max;
        let slow_delay =
            state.slow.filter(|(id, _)| [from, to].contains(id)).map_or(Duration::ZERO, |(_, delay)| delay);
        let late_us = state.random.random_range(0..=late_us_max) + (state.delay + slow_delay).as_micros() as u64;
        let lost_of_100 = state.lost_of_100;
        let is_lost = state.random.random_range(0..100) < lost_of_100;
        (!is_lost && !state.cut.contains(&(from, to))).then_some(late_us)
    }

    async fn ask(&self, from: u64, to: u64, kind: Kind, request: Bytes) -> io::Result<Bytes> {
        let (arrival, arrived) = oneshot::channel();
        let previous = self.state().latest.insert((from, to, kind), arrived);
        if kind == Kind::Log {
            self.state().appended_bytes += request.len();
        }

        let is_blocked = self.state().blocked.contains(&(from, to, kind));
        let Some(late_us) = self.send(from, to).filter(|_| !is_blocked) else {
            drop(arrival);
            return std::future::pending().await;
        };
        time::be_late(late_us).await;
        if let Some(previous) = previous {
            // The sender is dropped on arrival.
            previous.await.unwrap_err();
        }

        let member = self.state().members.get(&to).and_then(Weak::upgrade);
        let Some(member) = member else { return Err(io::ErrorKind::ConnectionRefused.into()) };
        let handling = member.handle_request(request);
        drop((member, arrival));

        // A node handles each request in a task, and tasks start in any order.
        let start_delay_us = self.state().start_delay_us();
        if start_delay_us > 0 {
            time::be_late(start_delay_us).await;
        }

        let response = handling.await;
        self.pass(to, from).await;
        let late_responses = self.state().late_responses.filter(|(late, _)| *late == kind);
        if let Some((_, delay)) = late_responses {
            time::be_late(delay.as_micros() as u64).await;
        }

        Ok(match self.state().levels.get(&to) {
            Some(level) => with_level(&response, *level),
            None => response,
        })
    }

    /// Waits for a message to be delivered. Never returns if the message is lost.
    async fn pass(&self, from: u64, to: u64) {
        match self.send(from, to) {
            Some(late_us) => time::be_late(late_us).await,
            None => std::future::pending().await,
        }
    }
}

impl State {
    /// Delays some requests by up to the fixed delay.
    fn start_delay_us(&mut self) -> u64 {
        let delay_us = self.delay.as_micros() as u64;
        if self.random.random_ratio(1, 8) { self.random.random_range(0..=delay_us) } else { 0 }
    }
}

/// Replaces the feature level of a response, which is its fourth field.
fn with_level(response: &[u8], level: u8) -> Bytes {
    let mut decoder = minicbor::Decoder::new(response);
    decoder.array().unwrap();
    for _ in 0..3 {
        decoder.skip().unwrap();
    }

    let mut changed = response.to_vec();
    changed[decoder.position()] = level;
    changed.into()
}

pub(crate) fn address(id: u64) -> String {
    format!("member {id}")
}

fn number(address: &str) -> u64 {
    address.trim_start_matches("member ").parse().expect("an address of this network")
}

struct From {
    network: Network,
    id: u64,
}

impl Transport for From {
    fn request(&self, _: u64, peer: &Peer, kind: Kind, request: GatherBuffer, within: Duration) -> ResponseFuture {
        let network = self.network.clone();
        let from = self.id;
        let to = number(&peer.address);
        Box::pin(async move {
            let response = tokio::time::timeout(within, network.ask(from, to, kind, request.into_bytes())).await;
            response.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
        })
    }
}
