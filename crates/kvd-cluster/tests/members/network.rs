//! A network in memory: questions and answers that are late, lost, or cut off in one direction.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use bytes::Bytes;
use kvd_cluster::{Cluster, Kind, Peer, ResponseFuture, Transport};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::members::time;

/// The members, and what becomes of a message. Clones are the same network.
#[derive(Clone)]
pub(crate) struct Network(Arc<Mutex<State>>);

struct State {
    members: BTreeMap<u64, Weak<Cluster>>,
    /// From whom to whom nothing comes.
    cut: BTreeSet<(u64, u64)>,
    /// Of a hundred messages, so many are lost.
    lost_of_100: u32,
    late_us_max: u64,
    /// Added to the way of every message.
    delay: Duration,
    random: SmallRng,
}

impl Network {
    pub(crate) fn new(seed: u64) -> Network {
        let random = SmallRng::seed_from_u64(seed);
        let (members, cut) = (BTreeMap::new(), BTreeSet::new());
        Network(Arc::new(Mutex::new(State {
            members,
            cut,
            lost_of_100: 0,
            late_us_max: 300,
            delay: Duration::ZERO,
            random,
        })))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn join(&self, id: u64, member: &Arc<Cluster>) {
        self.state().members.insert(id, Arc::downgrade(member));
    }

    /// All that are there.
    pub(crate) fn members(&self) -> Vec<Arc<Cluster>> {
        self.state().members.values().filter_map(Weak::upgrade).collect()
    }

    /// Lets the address of the machine `id` reach another machine's member, as a stale DNS record does.
    pub(crate) fn misdirect(&self, id: u64, to: u64) {
        let mut state = self.state();
        let member = state.members[&to].clone();
        state.members.insert(id, member);
    }

    pub(crate) fn leave(&self, id: u64) {
        self.state().members.remove(&id);
    }

    /// Nothing comes from one to the other any more.
    pub(crate) fn cut(&self, from: u64, to: u64) {
        self.state().cut.insert((from, to));
    }

    pub(crate) fn set_losses(&self, lost_of_100: u32) {
        self.state().lost_of_100 = lost_of_100;
    }

    pub(crate) fn set_delay(&self, one_way: Duration) {
        self.state().delay = one_way;
    }

    /// All is as it should be.
    pub(crate) fn heal(&self) {
        let mut state = self.state();
        state.cut.clear();
        state.lost_of_100 = 0;
    }

    /// What this member asks by.
    pub(crate) fn carrier(&self, id: u64) -> Arc<dyn Transport> {
        Arc::new(From { network: self.clone(), id })
    }

    /// A message's way: how long it takes, in microseconds, if it comes.
    fn send(&self, from: u64, to: u64) -> Option<u64> {
        let mut state = self.state();
        let late_us_max = state.late_us_max;
        let late_us = state.random.random_range(0..=late_us_max) + state.delay.as_micros() as u64;
        let lost_of_100 = state.lost_of_100;
        let is_lost = state.random.random_range(0..100) < lost_of_100;
        (!is_lost && !state.cut.contains(&(from, to))).then_some(late_us)
    }

    async fn ask(&self, from: u64, to: u64, question: Bytes) -> io::Result<Bytes> {
        self.pass(from, to).await;
        let member = self.state().members.get(&to).and_then(Weak::upgrade);
        let Some(member) = member else { return Err(io::ErrorKind::ConnectionRefused.into()) };
        let answer = member.handle_request(question).await;
        drop(member);
        self.pass(to, from).await;
        Ok(answer)
    }

    /// One that is lost is waited for in vain.
    async fn pass(&self, from: u64, to: u64) {
        match self.send(from, to) {
            Some(late_us) => time::be_late(late_us).await,
            None => std::future::pending().await,
        }
    }
}

/// Where a member is reached here.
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
    fn ask(&self, _: u64, peer: &Peer, _: Kind, question: Bytes, within: Duration) -> ResponseFuture {
        let (network, from, to) = (self.network.clone(), self.id, number(&peer.address));
        Box::pin(async move {
            let asked = tokio::time::timeout(within, network.ask(from, to, question)).await;
            asked.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
        })
    }
}
