//! An open replica: its store and its Raft member. This module starts and closes it, and transfers its leadership
//! without failing requests.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use kvd_cluster::{Leader, LeadershipGuard};
use kvd_config::Durability;
use kvd_engine::Engine;
use kvd_two_phase::{LamportClock, LatchGuard, LockSet, ParticipantState};
use tokio::sync::{Notify, RwLock, RwLockReadGuard};
use tokio::time::timeout;
use tracing::{Span, error, info_span};

use super::map::{Holding, Lead, Listed};
use super::rpc::RpcTarget;
use crate::local::shared_maintenance::{Registered, SharedMaintenance};
use crate::local::storage::Storage;
use crate::replicated::member::Member;
use crate::util::locked;

/// How long to wait for the next leader after a leadership transfer.
const ELECTION: Duration = Duration::from_secs(2);

/// How long a request waits for locked keys before its router looks up the leader again.
const LOCK_TIMEOUT: Duration = Duration::from_secs(2);

pub struct Replica {
    pub number: u16,
    pub storage: Arc<Storage>,
    pub member: Arc<Member>,
    /// Lets a leadership transfer block new transactions while the open ones finish. Lock order: `opening`, then
    /// the member's `admission`.
    opening: RwLock<()>,
    /// The cross-partition transaction state of this replica's most recent leadership.
    participant_state: Mutex<Option<Arc<ParticipantState>>>,
    lamport_clock: Arc<LamportClock>,
    maintenance: Registered,
    is_closed: AtomicBool,
    closing: Notify,
}

/// Returns a tracing span that adds the partition number to log lines.
pub(crate) fn span(number: u16) -> Span {
    info_span!("partition", number)
}

impl Replica {
    /// Starts the maintenance of a replica that has been loaded.
    pub(crate) fn start(
        number: u16,
        storage: Storage,
        member: Member,
        durability: Durability,
        lamport_clock: &Arc<LamportClock>,
        maintenance: &SharedMaintenance,
    ) -> Replica {
        let storage = Arc::new(storage);
        Replica {
            number,
            maintenance: maintenance.add(&storage, durability, member.on_snapshot()),
            storage,
            member: Arc::new(member),
            opening: RwLock::new(()),
            participant_state: Mutex::default(),
            lamport_clock: Arc::clone(lamport_clock),
            is_closed: AtomicBool::new(false),
            closing: Notify::new(),
        }
    }

    pub fn engine(&self) -> &Engine {
        &self.storage.engine
    }

    /// Returns this replica's entry for the node's status report.
    pub(crate) fn holding(&self) -> Holding {
        let stats = self.engine().stats();
        let cluster = self.member.cluster();
        let lead = match cluster.health() {
            Some(health) if self.member.leader() == Leader::Local => {
                let members = cluster.members().into_iter();
                let members = members.map(|info| Listed { id: info.id, address: info.address, votes: info.is_voter });
                Some(Lead { term: cluster.term(), members: members.collect(), health })
            }
            _ => None,
        };

        let bytes = stats.totals.key_bytes + stats.totals.value_bytes;
        Holding { lead, revision: stats.revision.0, keys: stats.totals.keys, bytes }
    }

    /// Returns the cross-partition transaction state, or `None` unless this replica is the leader.
    pub(crate) fn participant_state(&self) -> Option<Arc<ParticipantState>> {
        let cluster = self.member.cluster();
        let mut state = locked(&self.participant_state);
        let leadership = cluster.leadership_id();
        state.take_if(|state| Some(state.leadership()) != leadership).inspect(|ended| ended.end());

        if state.is_none() && leadership.is_some() {
            let (leadership, records) = cluster.records()?;
            let unreadable = |why: &_| {
                error!(
                    self.number,
                    "a cross-partition lock or decision was written by a newer version of \
                     kvd: upgrade this node ({why})"
                )
            };
            *state = ParticipantState::new(self.number, leadership, &self.lamport_clock, &records)
                .inspect_err(unreadable)
                .ok();
        }
        state.clone()
    }

    /// Waits until no cross-partition write locks these keys, and keeps such writes out until the guard is dropped.
    pub(crate) async fn latch(&self, locks: LockSet) -> Option<(LatchGuard, LeadershipGuard)> {
        let state = self.participant_state()?;
        let pass = timeout(LOCK_TIMEOUT, state.latch(locks)).await.ok()??;
        Some((pass, self.member.cluster().leadership_guard(state.leadership())?))
    }

    /// Waits for any leadership transfer in progress, and blocks new transfers until the guard is dropped.
    pub async fn admit(&self, needs: RpcTarget) -> RwLockReadGuard<'_, ()> {
        let _opening = if needs == RpcTarget::LeaderForTransaction { Some(self.opening.read().await) } else { None };
        self.member.admit().await
    }

    /// Transfers leadership to member `to`, or to any member. New requests wait in the meantime, so that no write is in
    /// flight when the leader changes.
    ///
    /// Returns `false` if this replica remains the leader, because requests did not finish within `wait_timeout`, a
    /// transaction is open, or the target is behind.
    pub async fn transfer_leadership(&self, to: Option<u64>, wait_timeout: Duration) -> bool {
        let member = &self.member;
        let transactions = &self.storage.transactions;
        if !member.cluster().is_leader() {
            return false;
        }

        let _pause = member.cluster().pause_leases().await;
        let _opening = self.opening.write().await;
        // A stopping node transfers leadership even if transactions are still open.
        if timeout(wait_timeout, transactions.wait_until_none_open()).await.is_err() && to.is_some() {
            return false;
        }

        let mut hold = member.hold();
        let is_requested = match to {
            Some(to) => {
                hold.drain(wait_timeout).await
                    && transactions.open() == 0
                    && member.cluster().transfer(to).await.is_ok()
            }
            None => {
                hold.drain_or_refuse(wait_timeout).await;
                member.cluster().transfer_leadership().await
            }
        };
        is_requested && timeout(ELECTION, member.wait_leader_change(None)).await.is_ok()
    }

    pub fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::Acquire) // Acquire: pairs with the store in `close`
    }

    /// Waits until the replica is closed. Its files can be reopened once no task holds a reference to it.
    pub async fn closed(&self) {
        let closing = self.closing.notified();
        if !self.is_closed() {
            closing.await;
        }
    }

    /// Closes the replica gracefully. This blocks, so do not call it on a runtime thread.
    pub fn close(&self) -> anyhow::Result<()> {
        let _span = span(self.number).entered();
        self.is_closed.store(true, Ordering::Release); // Release: pairs with the load in `is_closed`
        self.closing.notify_waiters();
        if let Some(state) = &*locked(&self.participant_state) {
            state.end();
        }
        self.storage.begin_shutdown();
        self.maintenance.close(|| self.member.shutdown())
    }
}
