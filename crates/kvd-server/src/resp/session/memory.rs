//! Charges a session's memory to its client's account.

use std::sync::Arc;

use kvd_store::{Account, Charge, Claims, NoRoom, SMALL_BYTES};

use super::Session;
use super::queue::Queue;

/// The charges of one session.
pub(crate) struct Memory {
    /// The charge for the input, the output, the queue of MULTI and the watched keys.
    pub(crate) buffers: Charge,
    /// The charge for the large arguments of the running requests, which the store may share.
    pub(crate) values: Charge,
    /// The claims of the latest request, until its reply has been charged as output.
    pub(crate) claims: Option<Arc<Claims>>,
    /// The memory that the input uses or has reserved.
    pub(crate) input_bytes: usize,
    /// Set if the transaction state must not grow any further.
    pub(crate) no_room: Option<NoRoom>,
}

impl Memory {
    pub(super) fn new(account: &Arc<Account>) -> Memory {
        Memory {
            buffers: account.charge(),
            values: account.charge_for_data(),
            claims: None,
            input_bytes: 0,
            no_room: None,
        }
    }
}

impl Session<'_> {
    /// Returns the memory of the queue of MULTI and of the watched keys.
    #[inline]
    pub(crate) fn transaction_bytes(&self) -> usize {
        self.queue.as_ref().map_or(0, |queue| queue.kept_bytes) + self.watched.kept_bytes()
    }

    /// Charges what the session holds. Call this before the session waits, because other clients can then run.
    #[inline]
    pub(crate) fn settle(&mut self) {
        let other_bytes = self.output.held_bytes() + self.transaction_bytes();
        if let Some(memory) = &mut self.memory {
            memory.buffers.set(memory.input_bytes + other_bytes);
            memory.claims = None;
        }
    }

    /// Records the memory of the input, which the next [`Session::settle`] charges.
    #[inline]
    pub(crate) fn set_input_bytes(&mut self, bytes: usize) {
        if let Some(memory) = &mut self.memory {
            memory.input_bytes = bytes;
        }
    }

    /// Records the memory of the input and of its large arguments, and charges both.
    pub(crate) fn charge_input(&mut self, input_bytes: usize, value_bytes: usize) {
        if let Some(memory) = &mut self.memory {
            memory.values.set(value_bytes);
            memory.input_bytes = input_bytes;
        }
        self.settle();
    }

    /// Charges a queue that EXEC has taken from the session. Its values are about to become stored data.
    pub(crate) fn charge_queue(&self, queue: &Queue) -> Option<Charge> {
        let mut charge = self.account().filter(|_| queue.kept_bytes > SMALL_BYTES)?.charge_for_data();
        charge.set(queue.kept_bytes);
        Some(charge)
    }

    /// Adopts the budget's current limit on what the session may allocate without waiting.
    #[inline]
    pub(crate) fn refresh_turn(&mut self) {
        self.turn_bytes = kvd_store::CLIENTS.turn_bytes();
    }

    /// Returns whether the budget is exhausted, so that the session must send each reply before it runs the next request.
    #[inline]
    pub(crate) fn is_frugal(&self) -> bool {
        self.turn_bytes == SMALL_BYTES
    }

    /// Returns whether the output must be sent before further requests run.
    #[inline]
    pub(crate) fn is_output_full(&self) -> bool {
        self.output.len() >= self.turn_bytes
    }

    /// Runs `attempt` with claims on the client's budget, and again after a wait if they are refused. The claims last until the next
    /// [`Session::settle`]. A forwarded batch already has the claims of its sender, who also repeats it.
    pub(crate) async fn bounded<T>(&mut self, mut attempt: impl AsyncFnMut(&mut Self) -> T) -> Result<T, NoRoom> {
        let Some(account) = self.account() else { return Ok(attempt(self).await) };
        self.settle();

        let mut has_waited = false;
        let attempt = async || {
            if std::mem::replace(&mut has_waited, true) {
                // The client's permissions may have changed meanwhile.
                self.refresh_auth();
            }
            attempt(self).await
        };
        let (result, claims) = account.bounded(attempt).await?;

        if let Some(memory) = &mut self.memory {
            memory.claims = Some(claims);
        }
        Ok(result)
    }
}
