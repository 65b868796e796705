//! Open transactions that span several partitions. Each partition has a subtransaction that records its reads and
//! buffers its writes. The commit collects these from all partitions and applies them as one cross-partition write.

use std::rc::Rc;

use futures_util::future::join_all;
use kvd_two_phase::cbor::WireKey;
use kvd_two_phase::{KeyRequest, PerPartition, ReadResult, Value};
use kvd_types::{
    Check, Command, Condition, Delete, Entry, Error, Expiry, ExpiryCondition, Key, Modify, Now, OnFailure, Reply,
    Revision, Rule, Set, Transaction, Ttl,
};
use minicbor::{Decode, Encode};

use super::codec::{RpcResult, WireId};
use super::cross_partition::Intent;
use super::cross_partition::allowance::reserve_for_sending;
use super::cross_partition::command::Runnable;
use super::cross_partition::read_set::{content_type, to_read_result, to_value};
use super::records::subtransaction_key;
use super::router::{Handler, Partitioned, Target};
use super::rpc::{Kind, Repetition, Rpc, WirePrincipal};
use crate::blocking;
use crate::budget::PEERS;
use crate::budget::account::Account;
use crate::error::StoreError;

/// An RPC to one subtransaction.
#[derive(Debug, Encode, Decode)]
pub(crate) struct SubtransactionRequest {
    #[n(0)]
    pub id: WireId,
    #[n(1)]
    pub principal: WirePrincipal,
    #[n(2)]
    pub order: SubtransactionOp,
}

#[derive(Clone, Debug, Encode, Decode)]
pub(crate) enum SubtransactionOp {
    #[n(0)]
    Read(#[n(0)] KeyRequest),
    #[n(1)]
    Write(#[n(0)] Vec<Written>),
    /// Ends the subtransaction and returns its reads and writes.
    #[n(2)]
    Take,
}

/// A subtransaction's response. Only the fields that the operation produces are filled in.
#[derive(Debug, Default, Encode, Decode)]
pub(crate) struct SubtransactionResponse {
    #[n(0)]
    pub found: ReadResult,
    /// The revision read for each key, or `None` if the key did not exist.
    #[n(1)]
    read: Vec<(WireKey, Option<u64>)>,
    #[n(2)]
    written: Vec<Written>,
}

/// A buffered write: a set, or a delete if there is no value. If the flag is set, only the expiry of a collection changes.
#[derive(Clone, Debug, Encode, Decode)]
pub(crate) struct Written(#[n(0)] WireKey, #[n(1)] Option<(Value, WireTtl)>, #[n(2)] Option<bool>);

/// The wire form of [`Ttl`]. A duration starts at the commit.
#[derive(Clone, Copy, Debug, Encode, Decode)]
enum WireTtl {
    #[n(0)]
    AsConfigured,
    #[n(1)]
    AsBefore,
    #[n(2)]
    For(#[n(0)] u64),
    /// Uses the absolute expiry stored in the value, or never expires if there is none.
    #[n(3)]
    AsSaid,
}

impl Written {
    pub(crate) fn of_entry(key: Key<'static>, entry: Option<Entry>, now: Now) -> Written {
        let put = entry.map(|entry| match entry.expiry {
            Some(duration @ Expiry::Elapsed(_)) => (to_value(entry, now), WireTtl::For(now.left_ms(duration))),
            _ => (to_value(entry, now), WireTtl::AsSaid),
        });
        let is_expiry = put.as_ref().and_then(|(value, _)| value.kind.map(|_| true));
        Written(WireKey(key), put, is_expiry)
    }

    fn of_command(command: Command<'static>) -> Written {
        let (Set { key, value, content_type, ttl, .. }, is_expiry) = match command {
            Command::Set(set) => (set, None),
            Command::Modify(Modify { key, rule: Rule::Expire { ttl, .. }, .. }) => {
                (Set { ttl, ..Set::new(key, "") }, Some(true))
            }
            Command::Delete(delete) => return Written(WireKey(delete.key), None, None),
            other => unreachable!("a transaction buffers only sets, expiries and deletes: {other:?}"),
        };

        let (lives, expiry) = match ttl {
            Ttl::Default => (WireTtl::AsConfigured, None),
            Ttl::Keep => (WireTtl::AsBefore, None),
            Ttl::Ms(ms) => (WireTtl::For(ms), None),
            Ttl::At(at_ms) => (WireTtl::AsSaid, Some(Expiry::Wall(at_ms))),
            Ttl::None => (WireTtl::AsSaid, None),
        };
        let entry = Entry { value, collection: None, content_type, expiry, revision: Revision(0) };
        Written(WireKey(key), Some((to_value(entry, Now::default()), lives)), is_expiry)
    }

    fn into_command(self) -> Command<'static> {
        let Written(WireKey(key), put, is_expiry) = self;
        let Some((value, lives)) = put else { return Command::Delete(Delete::new(key)) };
        let ttl = match lives {
            WireTtl::AsConfigured => Ttl::Default,
            WireTtl::AsBefore => Ttl::Keep,
            WireTtl::For(ms) => Ttl::Ms(ms),
            WireTtl::AsSaid => value.expires_at_ms.map_or(Ttl::None, Ttl::At),
        };

        if is_expiry == Some(true) {
            let rule = Rule::Expire { ttl, only: ExpiryCondition::Always };
            return Command::Modify(Modify { key, rule, condition: Condition::Always });
        }
        Command::Set(Set { content_type: content_type(&value), ttl, ..Set::new(key, value.bytes) })
    }
}

/// Commits a cross-partition transaction. All its subtransactions end, whatever the outcome.
pub(crate) async fn commit_parts(
    store: &Rc<Partitioned>,
    principal: &WirePrincipal,
    parts: PerPartition<WireId>,
) -> Result<Revision, StoreError> {
    let take = async |(partition, id)| {
        store
            .call(partition, &SubtransactionRequest { id, principal: principal.clone(), order: SubtransactionOp::Take })
            .await
    };
    // Do not return a retryable error, because a repeated commit would find no subtransactions.
    let ended = |error: StoreError| match &*error.code() {
        "no-leader" | "tx-busy" => StoreError::TransactionEnded
            .explained(format!("the transaction has ended without a commit; begin another. {}", error)),
        _ => error,
    };

    let mut checks = Vec::new();
    let mut commands = Vec::new();
    let responses = join_all(parts.into_iter().map(take)).await.into_iter().collect::<Result<Vec<_>, _>>();
    for SubtransactionResponse { read, written, .. } in responses.map_err(ended)? {
        let condition = |read: Option<u64>| read.map_or(Condition::Absent, |at| Condition::Revision(Revision(at)));
        checks.extend(read.into_iter().map(|(WireKey(key), read)| Check { key, condition: condition(read) }));
        commands.extend(written.into_iter().map(Written::into_command));
    }
    if checks.is_empty() && commands.is_empty() {
        return Ok(Revision(0));
    }

    let intent = if commands.is_empty() { Intent::Read } else { Intent::WriteWithRevisions };
    let keys: Vec<Key<'static>> = checks.iter().map(|check| check.key.clone()).collect();
    let whole = Transaction { checks, commands, otherwise: None, on_failure: OnFailure::Abort, encoder: None };
    let (runnable, wanted) = Runnable::new(&store.node, Command::Transaction(whole), &|_| true);
    // The client may be connected to another node, so the commit has an account of its own.
    let committing = async || runnable.across(store, (principal.clone(), None), wanted.clone(), intent).await;
    let (result, _claims) = Account::new(&PEERS, None).bounded(committing).await?;
    let result = result.map_err(ended)?;

    let revision = result.revisions().highest();
    result.outcome?.map(|_| revision).map_err(|error| {
        StoreError::from(match error {
            Error::PreconditionFailed { failures, .. } => {
                Error::Conflict { keys: failures.iter().map(|failure| keys[failure.index].clone()).collect() }
            }
            Error::OperationFailed { error, .. } => *error,
            other => other,
        })
    })
}

impl Rpc for SubtransactionRequest {
    const KIND: Kind = Kind::InPart;
    type Response = RpcResult<SubtransactionResponse>;

    fn repetition(&self) -> Repetition {
        // A delayed duplicate of a write could overwrite a later write to the same key.
        if matches!(self.order, SubtransactionOp::Write(_)) { Repetition::Never } else { Repetition::Harmless }
    }
}

impl Handler for SubtransactionRequest {
    async fn run(&self, at: &Target<'_>) -> Option<RpcResult<SubtransactionResponse>> {
        at.unless_moved(self.execute(at).await)
    }
}

impl SubtransactionRequest {
    async fn execute(&self, at: &Target<'_>) -> Result<SubtransactionResponse, StoreError> {
        at.check(Some(&self.principal))?;
        let storage = at.storage();
        let commands: Vec<Command<'static>> = match self.order.clone() {
            SubtransactionOp::Read(want) => want.keys.into_keys().map(|WireKey(key)| Command::Peek { key }).collect(),
            SubtransactionOp::Write(writes) => writes.into_iter().map(Written::into_command).collect(),
            SubtransactionOp::Take => {
                let (checks, writes) = storage.transactions.lease(subtransaction_key(self.id), &[])?.into_parts()?;
                let read = |Check { key, condition }| match condition {
                    Condition::Revision(revision) => (WireKey(key), Some(revision.0)),
                    _ => (WireKey(key), None),
                };
                let read = checks.into_iter().map(read);
                let written = writes.into_iter().map(Written::of_command);
                return Ok(SubtransactionResponse {
                    read: read.collect(),
                    written: written.collect(),
                    ..SubtransactionResponse::default()
                });
            }
        };

        at.group.wait_for_clock().await;
        let _reserved = storage.transactions.reserve(subtransaction_key(self.id), &commands, false).await?;
        let _charge = if let SubtransactionOp::Read(want) = &self.order { reserve_for_sending(want)? } else { None };
        let mut lease = storage.transactions.lease(subtransaction_key(self.id), &commands)?;
        let engine = storage.engine.clone();
        let limits = storage.limits.clone();
        let order = self.order.clone();
        let running = blocking::run(move |_| {
            let mut worker = engine.worker();
            let now = engine.now();
            let now_ms = Some(now.wall_ms());
            let SubtransactionOp::Read(want) = order else {
                commands.iter().try_for_each(|command| lease.execute(&engine, &mut worker, command).map(drop))?;
                return Ok(ReadResult { now_ms, ..ReadResult::default() });
            };

            let mut read_revision = 0;
            let read =
                |key: &Key<'static>| match lease.execute(&engine, &mut worker, &Command::Peek { key: key.clone() })? {
                    Reply::Got { entry, revision } => {
                        read_revision = revision.0;
                        Ok(entry)
                    }
                    other => unreachable!("a peek returns an entry: {other:?}"),
                };
            let found = to_read_result(&want, read, &limits, now)?;
            Ok::<_, Error>(ReadResult { revision: read_revision, now_ms, ..found })
        });
        Ok(SubtransactionResponse { found: running.await??, ..SubtransactionResponse::default() })
    }
}
