//! Carries the atomic commit protocol's messages as RPCs, and runs the task that recovers interrupted transactions.

use std::rc::Rc;

use kvd_atomic::{Answer, Leader, Message, Network, Store as _, TEND_PERIOD, Unanswered};
use kvd_wire::resp::error::NO_AUTH;
use minicbor::{Decode, Encode};
use tokio::time::{MissedTickBehavior, interval};

use super::part::{Part, refusal};
use crate::server::partitions::{Failed, Group, Kind, Needs, Router, Sessions, Who, Work};

/// An RPC that carries one protocol message.
#[derive(Encode, Decode)]
#[cfg_attr(test, derive(Debug))]
pub(in crate::server::partitions) struct Step {
    /// The client's identity. `None` for messages between partition leaders.
    #[n(0)]
    who: Option<Who>,
    #[n(1)]
    is_local: bool,
    #[n(2)]
    message: Message,
}

/// Sends protocol messages from one worker to partition leaders, optionally on behalf of a client.
#[derive(Clone)]
pub(super) struct Way {
    router: Rc<Router>,
    who: Option<Who>,
    is_local: bool,
}

impl Way {
    pub(super) fn new(router: &Rc<Router>, who: Option<Who>, is_local: bool) -> Way {
        Way { router: Rc::clone(router), who, is_local }
    }
}

impl Network for Way {
    async fn call(&self, partition: u16, message: Message) -> Result<Answer, Unanswered> {
        // Authenticate only the first message to a partition. A started transaction must finish even if its token is
        // revoked.
        let is_first = matches!(message, Message::Begin(..) | Message::Hold(..) | Message::Look(_));
        let step = Step { who: self.who.clone().filter(|_| is_first), is_local: self.is_local, message };
        Box::pin(self.router.ask(Group::Partition(partition), &step)).await.map_err(|failed| match failed {
            Failed::NoLeader => Unanswered::NotDone,
            Failed::OutcomeUnknown => Unanswered::Unknown,
        })
    }
}

impl Work for Step {
    const KIND: Kind = Kind::Step;
    type Done = Answer;

    fn needs(&self) -> Needs {
        if self.is_local { Needs::Any } else { Needs::Reign }
    }

    fn is_repeatable(&self) -> bool {
        self.message.is_repeatable()
    }

    fn is_read(&self) -> bool {
        matches!(self.message, Message::Look(_))
    }

    async fn run(&self, sessions: &Sessions) -> Option<Answer> {
        if let Err(problem) = self.who.iter().try_for_each(|who| who.check(sessions)) {
            return Some(Answer::Refused(refusal(&problem, NO_AUTH.to_owned())));
        }
        let (router, partition) = (sessions.executor.router(), sessions.shared.partition?.number);
        match &self.message {
            Message::Look(want) if self.is_local => {
                let found = Part::new(router.served(partition)?, None).read(want, false).await;
                Some(found.map_or_else(Answer::Refused, Answer::Found))
            }
            message => router.leader(partition)?.answer(message.clone()).await,
        }
    }
}

impl Router {
    /// Returns the protocol handler for a partition, or `None` unless this node leads it.
    fn leader(self: &Rc<Self>, partition: u16) -> Option<Leader<Part, Way>> {
        let served = self.served(partition)?;
        let ledger = served.replica.ledger()?;
        Some(Leader { store: Part::new(served, Some(ledger.reign())), ledger, network: Way::new(self, None, false) })
    }

    /// Periodically recovers interrupted transactions on the partitions that this node leads. One worker runs this
    /// task. It returns immediately if the store is not partitioned.
    pub(in crate::server) async fn tend(self: Rc<Self>) {
        let mut times = interval(TEND_PERIOD);
        times.set_missed_tick_behavior(MissedTickBehavior::Delay);
        while self.own().is_some_and(|own| !own.executor.is_loaded()) {
            times.tick().await;
        }
        while let Some(node) = self.own().and_then(|own| own.shared.node().cloned()) {
            // Skip idle replicas, to avoid allocating session state for them.
            let busy =
                node.replicas().into_iter().filter(|replica| replica.ledger().is_some_and(|ledger| !ledger.is_idle()));
            busy.filter_map(|replica| self.leader(replica.number)).for_each(|leader| leader.tend());
            drop(node);
            times.tick().await;
        }
    }
}
