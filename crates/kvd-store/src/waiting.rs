//! The queueing of clients that wait for members of a collection, for both protocols and in every mode.
//!
//! A protocol runs its command in attempts. After an attempt that has found nothing, it joins the queues with its [`Waiter`],
//! waits for its turn, and makes the next attempt. The server that executes an attempt brackets it with a [`Turn`], which keeps a
//! new client from overtaking the waiting ones. See [`BlockedClient`] for the engine's side of the protocol.

use std::future::poll_fn;

use kvd_engine::{BlockedClient, Engine};
use kvd_types::{Key, Kind};

use crate::error::StoreError;
use crate::local::tickets::Tickets;
use crate::partitioned::tickets::Ticket;
use crate::store::Store;

/// A client's place in the queues of its keys. Dropping it passes the turn to the next client.
pub struct Waiter<'s>(Queues<'s>);

/// The location of a waiter's queues.
enum Queues<'s> {
    /// The engine of a standalone server or of a cluster's leader.
    Local {
        store: &'s Store,
        keys: Vec<Key<'static>>,
        kind: Kind,
        group: Option<Vec<u8>>,
        queued: Option<BlockedClient>,
    },
    /// The engine of a partition's leader, which may be on another node.
    Partition(Ticket),
}

/// A client's place during one attempt, on the server that executes the attempt.
pub struct Turn<'a> {
    store: &'a Store,
    place: Place<'a>,
}

enum Place<'a> {
    /// The client has not joined the queues.
    Outside,
    Queued(&'a BlockedClient),
    /// The client waits on another node, or through this node's router. Its ticket may have no place yet.
    Ticket(u64),
}

impl<'s> Waiter<'s> {
    /// Creates a waiter that has not joined the queues yet. `partition` is the partition of the keys, or `None` if `store` itself
    /// has them. `group` is the consumer group for which the client reads streams.
    pub fn new(
        store: &'s Store,
        partition: Option<u16>,
        keys: Vec<Key<'static>>,
        kind: Kind,
        group: Option<Vec<u8>>,
    ) -> Waiter<'s> {
        Waiter(match partition {
            Some(partition) => Queues::Partition(store.ticket(partition, keys, kind, group)),
            None => Queues::Local { store, keys, kind, group, queued: None },
        })
    }

    /// Joins the queues, unless the client is in them. Returns whether it is known to be the client's turn.
    pub async fn join(&mut self) -> Result<bool, StoreError> {
        match &mut self.0 {
            Queues::Local { store, keys, kind, group, queued } => {
                queued.get_or_insert_with(|| store.local().engine().block(keys.clone(), *kind, group.clone()));
                Ok(false)
            }
            Queues::Partition(ticket) => ticket.join().await,
        }
    }

    /// Waits for the turn of a client that has joined the queues. Fails if a partition has no leader for too long.
    pub async fn wait_for_turn(&self) -> Result<(), StoreError> {
        match &self.0 {
            Queues::Local { queued, .. } => {
                let queued = queued.as_ref().expect("the client has joined the queues");
                poll_fn(|context| queued.poll_turn(context)).await;
                Ok(())
            }
            Queues::Partition(ticket) => ticket.turn().await,
        }
    }

    /// Leaves the queues, which passes the turn to the next client. The client can join them again.
    pub fn leave(&mut self) {
        match &mut self.0 {
            Queues::Local { queued, .. } => *queued = None,
            Queues::Partition(ticket) => *ticket = ticket.renewed(),
        }
    }

    /// Returns where the next attempt must run.
    pub fn site(&self) -> AttemptSite<'_> {
        match &self.0 {
            Queues::Local { store, queued, .. } => {
                let place = queued.as_ref().map_or(Place::Outside, Place::Queued);
                AttemptSite::Local(Turn { store, place })
            }
            Queues::Partition(ticket) => AttemptSite::Partition(ticket),
        }
    }
}

/// The server that must execute an attempt.
pub enum AttemptSite<'a> {
    /// This server.
    Local(Turn<'a>),
    /// The leader of the ticket's partition, which gets its turn from [`Turn::of_ticket`].
    Partition(&'a Ticket),
}

impl<'a> Turn<'a> {
    /// Begins an attempt that a node has forwarded to `replica`.
    pub fn of_ticket(replica: &'a Store, ticket: u64) -> Turn<'a> {
        Turn { store: replica, place: Place::Ticket(ticket) }
    }

    /// Returns whether the client has joined the queues.
    pub fn is_queued(&self) -> bool {
        match self.place {
            Place::Outside => false,
            Place::Queued(_) => true,
            Place::Ticket(ticket) => self.tickets().has_place(ticket),
        }
    }

    /// Returns whether the attempt must take nothing, because the client is new and the members of `keys` belong to clients that
    /// were already waiting.
    pub fn is_behind_others<'k>(&self, keys: impl Iterator<Item = &'k Key<'k>> + Clone, kind: Kind) -> bool {
        let is_contested = || self.engine().are_contested(keys.clone(), kind);
        match self.place {
            Place::Outside => is_contested(),
            Place::Queued(_) => false,
            Place::Ticket(ticket) => {
                if !is_contested() {
                    return false;
                }
                // The clients of a failed node must not hold up a client that never polls, such as one with a short timeout.
                self.tickets().remove_expired();
                !self.tickets().has_place(ticket) && is_contested()
            }
        }
    }

    /// Ends a turn in which the command has found nothing. The client keeps its place.
    pub fn found_nothing(&self) {
        match self.place {
            Place::Outside => {}
            Place::Queued(queued) => queued.found_nothing(),
            Place::Ticket(ticket) => self.tickets().found_nothing(ticket),
        }
    }

    /// Ends the turn, and removes the client from the queues. `is_served` says whether its command has succeeded.
    pub fn leave(&self, is_served: bool) {
        match self.place {
            Place::Outside => {}
            Place::Queued(queued) => queued.leave(is_served),
            Place::Ticket(ticket) => self.tickets().leave(ticket, is_served),
        }
    }

    fn engine(&self) -> &Engine {
        self.store.local().engine()
    }

    fn tickets(&self) -> &Tickets {
        &self.store.local().storage.tickets
    }
}
