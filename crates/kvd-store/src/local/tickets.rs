//! The blocked clients that wait on other nodes for keys of this replica. Each has a lease, which its node renews by polling, so
//! a node that fails does not hold up the queues for long.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use kvd_engine::BlockedClient;
use tokio::time::Instant;

use crate::util::locked;

/// How long a client keeps its place without a poll.
const LEASE: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(crate) struct Tickets(Mutex<TicketTable>);

#[derive(Default)]
struct TicketTable {
    by_ticket: HashMap<u64, TicketEntry>,
    /// When expired places were last removed.
    swept: Option<Instant>,
}

struct TicketEntry {
    queued: Arc<BlockedClient>,
    /// The leadership in which the client was queued. The commits of other leaders have not woken it.
    leadership: u64,
    renewed: Instant,
}

impl TicketTable {
    /// Removes the places that `is_stale` selects, and passes their turns on.
    fn sweep(&mut self, now: Instant, is_stale: impl Fn(&TicketEntry) -> bool) {
        self.swept = Some(now);
        for (_, entry) in self.by_ticket.extract_if(|_, entry| is_stale(entry)) {
            entry.queued.leave(false);
        }
    }

    fn is_sweep_due(&self, now: Instant) -> bool {
        self.swept.is_none_or(|swept| now - swept > LEASE / 4)
    }
}

impl Tickets {
    /// Renews a ticket's lease, and returns its client. Calls `block` to queue a client that has no place.
    pub(crate) fn renew(
        &self,
        ticket: u64,
        leadership: u64,
        block: impl FnOnce() -> BlockedClient,
    ) -> Arc<BlockedClient> {
        let mut table = locked(&self.0);
        let now = Instant::now();

        // An expired place holds up only other clients, so they remove it.
        let is_stale = |entry: &TicketEntry| entry.leadership != leadership || now - entry.renewed > LEASE;
        if table.is_sweep_due(now) || table.by_ticket.get(&ticket).is_some_and(is_stale) {
            table.sweep(now, is_stale);
        }

        let entry = table.by_ticket.entry(ticket).or_insert_with(|| TicketEntry {
            queued: Arc::new(block()),
            leadership,
            renewed: now,
        });
        entry.renewed = now;
        Arc::clone(&entry.queued)
    }

    /// Removes the places whose leases have expired, unless that was done recently.
    pub(crate) fn remove_expired(&self) {
        let mut table = locked(&self.0);
        let now = Instant::now();
        if table.is_sweep_due(now) {
            table.sweep(now, |entry| now - entry.renewed > LEASE);
        }
    }

    pub(crate) fn has_place(&self, ticket: u64) -> bool {
        locked(&self.0).by_ticket.contains_key(&ticket)
    }

    /// Ends a client's turn, in which its command has found nothing.
    pub(crate) fn found_nothing(&self, ticket: u64) {
        if let Some(entry) = locked(&self.0).by_ticket.get(&ticket) {
            entry.queued.found_nothing();
        }
    }

    /// Removes a client from the queues. `is_served` says whether its command has succeeded.
    pub(crate) fn leave(&self, ticket: u64, is_served: bool) {
        if let Some(entry) = locked(&self.0).by_ticket.remove(&ticket) {
            entry.queued.leave(is_served);
        }
    }
}
