//! Carries the atomic commit protocol's messages as RPCs, and runs the task that recovers interrupted transactions.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use kvd_cluster::next_tick;
use kvd_two_phase::{CallError, Leader, MAINTENANCE_PERIOD, Message, Network, Response, Store as _};
use kvd_types::Error;
use minicbor::{Decode, Encode};

use super::part::ReplicaStore;
use crate::error::StoreError;
use crate::partitioned::replica::Replica;
use crate::partitioned::router::{Handler, Partitioned, Target};
use crate::partitioned::rpc::{Kind, Repetition, Rpc, RpcTarget, WirePrincipal};

/// The interval between recovery passes while no partition has a cross-partition transaction.
const IDLE_PERIOD: Duration = Duration::from_secs(2);

/// An RPC that carries one protocol message.
#[derive(Debug, Encode, Decode)]
pub(crate) struct Step {
    /// The client's identity. `None` for messages between partition leaders.
    #[n(0)]
    principal: Option<WirePrincipal>,
    #[n(1)]
    is_local: bool,
    #[n(2)]
    message: Message,
}

/// Sends protocol messages from one worker to partition leaders, optionally on behalf of a client.
#[derive(Clone)]
pub(crate) struct LeaderNetwork {
    store: Rc<Partitioned>,
    principal: Option<WirePrincipal>,
    is_local: bool,
}

impl LeaderNetwork {
    pub(crate) fn new(store: &Rc<Partitioned>, principal: Option<WirePrincipal>, is_local: bool) -> LeaderNetwork {
        LeaderNetwork { store: Rc::clone(store), principal, is_local }
    }
}

impl Network for LeaderNetwork {
    async fn call(&self, partition: u16, message: Message) -> Result<Response, CallError> {
        // Authenticate only the first message to a partition. A started transaction must finish even if its token is
        // revoked.
        let is_first = matches!(message, Message::Begin(..) | Message::Prepare(..) | Message::Read(_));
        let principal = if is_first { self.principal.clone() } else { None };
        let step = Step { principal, is_local: self.is_local, message };
        Box::pin(self.store.try_call(partition, &step)).await.map_err(|error| match error {
            StoreError::Engine(Error::OutcomeUnknown) => CallError::Unknown,
            _ => CallError::NotDone,
        })
    }
}

impl Rpc for Step {
    const KIND: Kind = Kind::Step;
    type Response = Response;

    fn needs(&self) -> RpcTarget {
        if self.is_local { RpcTarget::Any } else { RpcTarget::TransferableLeader }
    }

    fn repetition(&self) -> Repetition {
        match &self.message {
            Message::Read(_) => Repetition::Read,
            message if message.is_repeatable() => Repetition::Harmless,
            _ => Repetition::Never,
        }
    }
}

impl Handler for Step {
    async fn run(&self, at: &Target<'_>) -> Option<Response> {
        if let Err(error) = at.check(self.principal.as_ref()) {
            return Some(Response::Refused(error.into()));
        }

        let served = at.served?;
        match &self.message {
            Message::Read(want) if self.is_local => {
                let found = ReplicaStore::new(Rc::clone(served), None).read(want, false).await;
                Some(found.map_or_else(Response::Refused, Response::Found))
            }
            message => {
                at.store.node.has_stepped.notify_one();
                at.store.leader(served.replica.number)?.handle(message.clone()).await
            }
        }
    }
}

impl Partitioned {
    /// Returns the protocol handler for a partition, or `None` unless this node leads it.
    fn leader(self: &Rc<Self>, partition: u16) -> Option<Leader<ReplicaStore, LeaderNetwork>> {
        let served = self.served(partition)?;
        let participant_state = served.replica.participant_state()?;
        Some(Leader {
            store: ReplicaStore::new(served, Some(participant_state.leadership())),
            participant: participant_state,
            network: LeaderNetwork::new(self, None, false),
        })
    }

    /// Periodically recovers interrupted transactions on the partitions that this node leads. One worker runs this task.
    pub(crate) fn run_recovery(self: &Rc<Self>) -> LocalBoxFuture<'_, ()> {
        Box::pin(async move {
            loop {
                // Skip idle replicas, to avoid creating handles for them.
                let is_busy =
                    |replica: &Arc<Replica>| replica.participant_state().is_some_and(|state| !state.is_idle());
                let busy: Vec<_> = self.node.replicas().into_iter().filter(is_busy).collect();
                for leader in busy.iter().filter_map(|replica| self.leader(replica.number)) {
                    leader.maintain();
                }

                if busy.is_empty() {
                    // Only a protocol message or a new leader creates work, but a handler can outlive its message.
                    tokio::select! {
                        () = self.node.has_stepped.notified() => {}
                        () = self.node.map_changes() => {}
                        () = next_tick(IDLE_PERIOD) => {}
                    }
                }
                next_tick(MAINTENANCE_PERIOD).await;
            }
        })
    }
}
