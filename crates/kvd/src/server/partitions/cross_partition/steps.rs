//! Carries the atomic commit protocol's messages as RPCs, and runs the task that recovers interrupted transactions.

use std::rc::Rc;

use kvd_atomic::{CallError, Leader, MAINTENANCE_PERIOD, Message, Network, Response, Store as _};
use kvd_resp::error::NO_AUTH;
use minicbor::{Decode, Encode};
use tokio::time::{MissedTickBehavior, interval};

use super::part::{ReplicaStore, refusal};
use crate::server::partitions::{Failed, Group, Kind, Router, Rpc, RpcTarget, Sessions, WirePrincipal};

/// An RPC that carries one protocol message.
#[derive(Encode, Decode)]
#[cfg_attr(test, derive(Debug))]
pub(in crate::server::partitions) struct Step {
    /// The client's identity. `None` for messages between partition leaders.
    #[n(0)]
    who: Option<WirePrincipal>,
    #[n(1)]
    is_local: bool,
    #[n(2)]
    message: Message,
}

/// Sends protocol messages from one worker to partition leaders, optionally on behalf of a client.
#[derive(Clone)]
pub(super) struct LeaderNetwork {
    router: Rc<Router>,
    who: Option<WirePrincipal>,
    is_local: bool,
}

impl LeaderNetwork {
    pub(super) fn new(router: &Rc<Router>, who: Option<WirePrincipal>, is_local: bool) -> LeaderNetwork {
        LeaderNetwork { router: Rc::clone(router), who, is_local }
    }
}

impl Network for LeaderNetwork {
    async fn call(&self, partition: u16, message: Message) -> Result<Response, CallError> {
        // Authenticate only the first message to a partition. A started transaction must finish even if its token is
        // revoked.
        let is_first = matches!(message, Message::Begin(..) | Message::Prepare(..) | Message::Read(_));
        let step = Step { who: self.who.clone().filter(|_| is_first), is_local: self.is_local, message };
        Box::pin(self.router.execute(Group::Partition(partition), &step)).await.map_err(|failed| match failed {
            Failed::NoLeader => CallError::NotDone,
            Failed::OutcomeUnknown => CallError::Unknown,
        })
    }
}

impl Rpc for Step {
    const KIND: Kind = Kind::Step;
    type Response = Response;

    fn needs(&self) -> RpcTarget {
        if self.is_local { RpcTarget::Any } else { RpcTarget::TransferableLeader }
    }

    fn is_repeatable(&self) -> bool {
        self.message.is_repeatable()
    }

    fn is_read(&self) -> bool {
        matches!(self.message, Message::Read(_))
    }

    async fn run(&self, sessions: &Sessions) -> Option<Response> {
        if let Err(problem) = self.who.iter().try_for_each(|who| who.check(sessions)) {
            return Some(Response::Refused(refusal(&problem, NO_AUTH.to_owned())));
        }
        let (router, partition) = (sessions.executor.router(), sessions.shared.partition?.number);
        match &self.message {
            Message::Read(want) if self.is_local => {
                let found = ReplicaStore::new(router.served(partition)?, None).read(want, false).await;
                Some(found.map_or_else(Response::Refused, Response::Found))
            }
            message => router.leader(partition)?.handle(message.clone()).await,
        }
    }
}

impl Router {
    /// Returns the protocol handler for a partition, or `None` unless this node leads it.
    fn leader(self: &Rc<Self>, partition: u16) -> Option<Leader<ReplicaStore, LeaderNetwork>> {
        let served = self.served(partition)?;
        let participant_state = served.replica.participant_state()?;
        Some(Leader {
            store: ReplicaStore::new(served, Some(participant_state.leadership())),
            ledger: participant_state,
            network: LeaderNetwork::new(self, None, false),
        })
    }

    /// Periodically recovers interrupted transactions on the partitions that this node leads. One worker runs this
    /// task. It returns immediately if the store is not partitioned.
    pub(in crate::server) async fn run_recovery(self: Rc<Self>) {
        let mut times = interval(MAINTENANCE_PERIOD);
        times.set_missed_tick_behavior(MissedTickBehavior::Delay);
        while self.own().is_some_and(|own| !own.executor.is_loaded()) {
            times.tick().await;
        }
        while let Some(node) = self.own().and_then(|own| own.shared.node().cloned()) {
            // Skip idle replicas, to avoid allocating session state for them.
            let busy = node.replicas().into_iter().filter(|replica| {
                replica.participant_state().is_some_and(|participant_state| !participant_state.is_idle())
            });
            busy.filter_map(|replica| self.leader(replica.number)).for_each(|leader| leader.maintain());
            drop(node);
            times.tick().await;
        }
    }
}
