//! The inputs and outputs of a request that are the same in every mode.

use std::ops::Deref;
use std::sync::Arc;

use futures_util::future::LocalBoxFuture;
use kvd_engine::Position;
use kvd_rest::partitions::Revisions;
use kvd_rest::reads::Reads;
use kvd_rest::transaction::TransactionId;
use kvd_types::{Command, Epoch, Error, Key, Limits, Now, Partitions, Reply, Revision};

use crate::auth::authorize::Principal;
use crate::blocking::MANY_ITEMS;

/// The client of a request, and the options that apply to it.
#[derive(Clone, Copy)]
pub struct Context<'a> {
    pub principal: &'a Principal,
    /// The limits of the client's protocol.
    pub limits: &'a Limits,
    /// The consistency level if the request is a read.
    pub reads: Reads,
    /// The open transaction in which the request runs.
    pub transaction: Option<TransactionId>,
    /// The name under which the request may write to a read-only store.
    pub writer: Option<&'a str>,
    /// The position of the client's earlier writes that are not acknowledged yet. The request's reads see them.
    pub unacknowledged: Position,
    /// Whether the request publishes messages, which are ordered by its position even if it only reads.
    pub publishes: bool,
    /// The size of the request's body, which stays in memory until the request ends.
    pub request_bytes: usize,
    /// Whether the response contains the revisions of a write. Across partitions, that costs one more round trip.
    pub needs_revisions: bool,
    /// Whether the response depends on the values that a command reads, and not only on which keys exist. The argument is the
    /// command's index in a transaction, or 0.
    pub needs_values: &'a dyn Fn(usize) -> bool,
    /// Runs if the command turns out to be too long for the worker thread.
    pub before_long_run: Option<&'a dyn BeforeLongRun>,
}

/// Lets a protocol prepare for a command that moves to a blocking thread.
pub trait BeforeLongRun {
    fn prepare<'f>(&'f self, command: &'f Command<'_>) -> LocalBoxFuture<'f, ()>;
}

impl<'a> Context<'a> {
    /// Returns the context of a linearizable request outside any transaction.
    #[inline]
    pub fn new(principal: &'a Principal, limits: &'a Limits) -> Context<'a> {
        Context {
            principal,
            limits,
            reads: Reads::Linearizable,
            transaction: None,
            writer: None,
            unacknowledged: Position::NONE,
            publishes: false,
            request_bytes: 0,
            needs_revisions: true,
            needs_values: &|_| true,
            before_long_run: None,
        }
    }
}

/// A command, and the thread on which it runs.
#[derive(Clone, Copy)]
pub enum CommandRef<'a> {
    /// The command runs on the worker thread.
    Brief(&'a Command<'a>),
    /// The command would stall the worker's other connections, so it runs on a blocking thread.
    Long(&'a Arc<Command<'static>>),
}

impl<'a> Deref for CommandRef<'a> {
    type Target = Command<'a>;

    #[inline]
    fn deref(&self) -> &Command<'a> {
        match *self {
            CommandRef::Brief(command) => command,
            CommandRef::Long(command) => command,
        }
    }
}

impl CommandRef<'_> {
    /// Returns whether the command has so many keys or arguments that a worker thread must not even free them.
    pub fn has_many_items(self) -> bool {
        items(&self) > MANY_ITEMS
    }

    /// Returns the command in a form that another thread can use.
    pub fn to_shared(self) -> Arc<Command<'static>> {
        match self {
            CommandRef::Brief(command) => Arc::new(command.clone().into_owned()),
            CommandRef::Long(command) => Arc::clone(command),
        }
    }
}

/// Counts the keys and arguments of a command, until they are many.
fn items(command: &Command<'_>) -> usize {
    match command {
        Command::MultiGet { keys, .. } => keys.len(),
        Command::MultiSet { sets } => sets.len(),
        Command::MultiDelete { deletes, .. } => deletes.len(),
        Command::DeleteList(keys) => keys.len(),
        Command::Operation(operation) => operation.arguments.len(),
        Command::Transaction(transaction) => {
            let commands = transaction.commands.iter().chain(transaction.otherwise.iter().flatten());
            transaction.checks.len() + commands.take(MANY_ITEMS + 1).map(items).sum::<usize>()
        }
        _ => 1,
    }
}

/// The condition that must hold before a response may be sent. `Store::barrier` waits for it.
#[derive(Clone, Copy)]
pub struct Receipt {
    /// The commit position that the response reflects.
    pub position: Position,
    /// The ID of this member's leadership from before the store was read.
    pub leadership: Option<u64>,
    /// The newest commit from before the store was read, but after the request arrived. Only a replicated store uses it.
    pub preceding: Revision,
    pub reads: Reads,
}

impl Receipt {
    /// Returns a receipt for a response that depends on no commit yet. No commit can replace its confirmation.
    pub fn new(leadership: Option<u64>, reads: Reads) -> Receipt {
        Receipt { position: Position::NONE, leadership, preceding: Revision(u64::MAX), reads }
    }
}

/// The result of a command. Even an error must not be sent before the receipt has passed the barrier.
pub struct Executed {
    pub result: Result<Reply, Error>,
    pub receipt: Receipt,
    /// Set if the command spanned partitions.
    pub partitions: Option<Box<PartitionVersions>>,
}

/// The revisions and the time of a cross-partition command.
pub struct PartitionVersions {
    /// The time at which the command was evaluated.
    pub now: Now,
    /// Each partition's commit revision, or the revision that was read if the partition has no known commit.
    pub revisions: Revisions,
    /// The commit revisions, for the partitions where they are known.
    pub written: Revisions,
    pub partitions: Partitions,
    /// The epoch of the node group.
    pub epoch: Epoch,
}

impl PartitionVersions {
    /// Returns the epoch of a key's partition, and the revision that the command committed there.
    pub fn of(&self, key: &Key<'_>) -> (Epoch, Revision) {
        let partition = self.partitions.of(key.as_bytes());
        (replica_epoch(self.epoch, partition), self.written.0.get(&partition).copied().unwrap_or_default())
    }
}

/// The revision of a result: one for the whole store, or one for each partition that took part.
#[derive(Clone)]
pub enum StoreRevision {
    Whole(Revision),
    Partitions(Revisions),
}

impl StoreRevision {
    /// Returns the revision that a response reports.
    pub fn highest(&self) -> Revision {
        match self {
            StoreRevision::Whole(revision) => *revision,
            StoreRevision::Partitions(revisions) => revisions.highest(),
        }
    }
}

/// Derives a partition's epoch from the epoch of the node group. An ETag thus identifies its partition, and a misplaced
/// directory is detected.
pub fn replica_epoch(of_nodes: Epoch, partition: u16) -> Epoch {
    Epoch(of_nodes.0.wrapping_add(1 + u32::from(partition)))
}
