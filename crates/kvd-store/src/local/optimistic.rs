//! The optimistic transaction in which a script or another procedure runs. It adds the store's clock to the engine's
//! transaction.

use std::ops::{Deref, DerefMut};
use std::sync::Arc;
use std::time::Duration;

use kvd_engine::{Abort, LastAttempt, OptimisticTxn, Position, Scope, SuppliedKeys};
use kvd_types::{Command, Error, Reply};

use super::storage::{Partition, Storage};
use crate::access::{is_read, uses_ttl};

/// A reusable optimistic transaction. Its caller must authorize each command.
pub struct Optimistic {
    transaction: OptimisticTxn,
    storage: Arc<Storage>,
    /// Whether any command of the current run depends on the TTL clock.
    uses_ttl: bool,
    /// Whether the current run has executed a write, even one that changed nothing.
    has_tried_write: bool,
}

impl Optimistic {
    pub fn new(storage: &Arc<Storage>) -> Box<Optimistic> {
        let transaction = storage.engine.attempt();
        Box::new(Optimistic { transaction, storage: Arc::clone(storage), uses_ttl: false, has_tried_write: false })
    }

    /// Starts a run. With `supplied`, the run may use only those keys, and produces a write set instead of committing.
    pub fn begin(&mut self, scope: Scope, supplied: Option<&SuppliedKeys>) -> Result<(), Abort> {
        self.uses_ttl = false;
        self.has_tried_write = false;
        self.storage.tick();
        match supplied {
            Some(supplied) => self.transaction.begin_supplied(scope, supplied),
            None => self.transaction.begin(scope),
        }
    }

    /// Freezes the store at the current time for a last attempt. Returns `None` on a follower.
    pub fn begin_last_attempt(&self) -> Option<LastAttempt> {
        let _ticking = self.storage.clock.keep_ticking();
        self.storage.tick();
        self.transaction.begin_last_attempt()
    }

    /// Executes a command. After an outer error, the caller must discard the run.
    pub fn execute(&mut self, command: &Command<'_>) -> Result<Result<Reply, Error>, Abort> {
        self.uses_ttl |= uses_ttl(command, self.storage.default_ttl_ms.is_some());
        self.has_tried_write |= !is_read(command);
        self.transaction.execute(&self.storage.engine, command)
    }

    /// Returns the reply to TIME. On a standalone server, no stream ID that the run generates precedes it.
    pub fn system_time(&self) -> Duration {
        if self.transaction.is_now_outdated() {
            return self.storage.system_time();
        }
        self.storage.clock.system_time_within(self.transaction.now())
    }

    /// Commits the run. `validates_reads` makes even a read-only run fail if a key that it read has changed.
    pub fn commit(&mut self, validates_reads: bool) -> Result<Position, Abort> {
        if self.uses_ttl {
            // A TTL counts from the time of the commit.
            self.storage.tick();
        }
        let only_reads = !self.has_tried_write && self.transaction.written().next().is_none();
        let position = if validates_reads { self.transaction.commit_checked() } else { self.transaction.commit() }?;

        // A run that only reads does not wait for the disk where a GET would not.
        Ok(if only_reads && self.storage.engine.is_ahead_of_journal() { Position::NONE } else { position })
    }

    /// Returns whether the run can reach only some of the store's keys.
    pub fn is_partial(&self) -> bool {
        self.storage.partition.is_some() || self.is_given()
    }

    /// Returns the partition in which the run executes. Returns `None` without partitions, and for a run on supplied keys.
    pub fn partition(&self) -> Option<Partition> {
        self.storage.partition
    }
}

impl Deref for Optimistic {
    type Target = OptimisticTxn;

    fn deref(&self) -> &OptimisticTxn {
        &self.transaction
    }
}

impl DerefMut for Optimistic {
    fn deref_mut(&mut self) -> &mut OptimisticTxn {
        &mut self.transaction
    }
}
