//! Keeps a blocked client's place in the queues of a partition's leader.
//!
//! The client's node has a [`Ticket`], with which it long-polls the leader for the client's turn. The leader keeps the place
//! until the node returns the ticket or stops polling. A new leader does not know the ticket, and queues the client again.

use std::cell::Cell;
use std::future::poll_fn;
use std::hash::{BuildHasher as _, RandomState};
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use kvd_two_phase::cbor::WireKey;
use kvd_types::{Key, Kind as CollectionKind};
use minicbor::bytes::ByteVec;
use minicbor::{Decode, Encode};
use tokio::sync::oneshot;
use tokio::time::timeout;
use tracing::debug;

use super::router::{Handler, Partitioned, Target};
use super::rpc::{Kind, Rpc, RpcTarget};
use crate::error::StoreError;

/// How long the leader waits for the client's turn before responding. A stopping node waits for that response.
const POLL_TIMEOUT_MS: u16 = 500;

/// A blocked client's claim to a place in the queues of one partition. Dropping it gives up the place.
pub struct Ticket {
    store: Rc<Partitioned>,
    pub partition: u16,
    pub id: u64,
    keys: Vec<Key<'static>>,
    kind: CollectionKind,
    group: Option<Vec<u8>>,
    /// Whether the leader may have a place for this ticket.
    is_queued: Cell<bool>,
    /// Passes the request that gives up the place to a task, because `drop` cannot wait for it.
    returned: Cell<Option<oneshot::Sender<AwaitTurn>>>,
}

/// Queues a client unless it has a place, and waits for its turn. The response says whether the client should run its command.
#[derive(Debug, Encode, Decode)]
pub(crate) struct AwaitTurn {
    #[n(0)]
    ticket: u64,
    /// Without keys, the request gives up the place.
    #[n(1)]
    keys: Vec<WireKey>,
    #[n(2)]
    kind: u8,
    #[n(3)]
    timeout_ms: u16,
    /// The consumer group of XREADGROUP.
    #[n(4)]
    group: Option<ByteVec>,
}

impl Ticket {
    pub(crate) fn new(
        store: &Rc<Partitioned>,
        partition: u16,
        keys: Vec<Key<'static>>,
        kind: CollectionKind,
        group: Option<Vec<u8>>,
    ) -> Ticket {
        let id = RandomState::new().hash_one(());
        Ticket {
            store: Rc::clone(store),
            partition,
            id,
            keys,
            kind,
            group,
            is_queued: Cell::new(false),
            returned: Cell::new(None),
        }
    }

    fn poll(&self, timeout_ms: u16) -> LocalBoxFuture<'_, Result<bool, StoreError>> {
        Box::pin(async move {
            if !self.is_queued.replace(true) {
                let (returned, request) = oneshot::channel();
                let store = Rc::clone(&self.store);
                let partition = self.partition;
                self.returned.set(Some(returned));
                tokio::task::spawn_local(async move {
                    if let Ok(request) = request.await
                        && let Err(error) = store.try_call(partition, &request).await
                    {
                        debug!(%error, "cannot return a blocked client's ticket, which will expire instead");
                    }
                });
            }

            let keys = self.keys.iter().cloned().map(WireKey).collect();
            let group = self.group.clone().map(ByteVec::from);
            let request = AwaitTurn { ticket: self.id, keys, kind: self.kind as u8, timeout_ms, group };
            self.store.try_call(self.partition, &request).await
        })
    }

    /// Joins the queues, unless the client has already done so. Returns whether it is known to be the client's turn.
    pub(crate) async fn join(&self) -> Result<bool, StoreError> {
        if self.is_queued.get() { Ok(false) } else { self.poll(0).await }
    }

    /// Waits for the client's turn. Fails if the partition has no leader for too long.
    pub(crate) async fn turn(&self) -> Result<(), StoreError> {
        while !self.poll(POLL_TIMEOUT_MS).await? {}
        Ok(())
    }

    /// Returns a new ticket for the same keys, which has no place in the queues yet.
    pub(crate) fn renewed(&self) -> Ticket {
        Ticket::new(&self.store, self.partition, self.keys.clone(), self.kind, self.group.clone())
    }

    /// Notes that the leader has served the client, and has therefore removed it from the queues.
    pub fn mark_served(&self) {
        self.is_queued.set(false);
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        if !self.is_queued.get() {
            return;
        }
        let request =
            AwaitTurn { ticket: self.id, keys: Vec::new(), kind: self.kind as u8, timeout_ms: 0, group: None };
        // The receiver is gone only if the worker is stopping. The leader then removes the client when its lease expires.
        let _ = self.returned.take().map(|returned| returned.send(request));
    }
}

impl Rpc for AwaitTurn {
    const KIND: Kind = Kind::AwaitTurn;
    type Response = bool;

    fn needs(&self) -> RpcTarget {
        RpcTarget::TransferableLeader
    }
}

impl Handler for AwaitTurn {
    async fn run(&self, at: &Target<'_>) -> Option<bool> {
        let storage = at.storage();
        let leadership = at.group.member.leadership()?;
        let kind = match CollectionKind::from_number(self.kind) {
            Some(kind) if !self.keys.is_empty() => kind,
            _ => {
                storage.tickets.leave(self.ticket, false);
                return Some(false);
            }
        };

        let block = || {
            let keys = self.keys.iter().map(|key| key.0.clone()).collect();
            storage.engine.block(keys, kind, self.group.clone().map(Vec::from))
        };
        let queued = storage.tickets.renew(self.ticket, leadership, block);
        let turn = poll_fn(|context| queued.poll_turn(context));
        Some(timeout(Duration::from_millis(self.timeout_ms.into()), turn).await.is_ok())
    }
}
