//! Open transactions that span several partitions. Each partition has a subtransaction that records its reads and
//! buffers its writes. The commit collects these from all partitions and applies them as one cross-partition write.

use bytes::Bytes;
use futures_util::future::join_all;
use http::Response;
use kvd_atomic::cbor::WireKey;
use kvd_atomic::{KeyRequest, PerPartition, ReadResult, Value};
use kvd_types::{
    Check, Command, Condition, Delete, Entry, Error, Expiry, Key, Now, OnFailure, Reply, Revision, Set, Transaction,
    Ttl,
};
use kvd_wire::rest::database::check_within;
use kvd_wire::rest::problem::Problem;
use kvd_wire::rest::response::ResponseBuilder;
use kvd_wire::rest::transaction::TransactionId;
use minicbor::{Decode, Encode};

use super::preauthorized;
use super::records::name_of;
use super::wire::{RpcResult, WireId, ask, unless_moved};
use crate::server::authorize::{Permission, Principal};
use crate::server::blocking;
use crate::server::partitions::{
    Access, Kind, ReadSet, Rpc, Runnable, Sessions, WirePrincipal, content_type, to_value, to_version,
};
use crate::server::rest::Session;
use crate::server::transactions::remembered_bytes;

/// An RPC to one subtransaction.
#[derive(Encode, Decode)]
#[cfg_attr(test, derive(Debug))]
pub(in crate::server) struct SubtransactionRequest {
    #[n(0)]
    id: WireId,
    #[n(1)]
    who: WirePrincipal,
    #[n(2)]
    order: SubtransactionOp,
}

#[derive(Clone, Encode, Decode)]
#[cfg_attr(test, derive(Debug))]
enum SubtransactionOp {
    #[n(0)]
    Read(#[n(0)] KeyRequest),
    #[n(1)]
    Write(#[n(0)] Vec<Written>),
    /// Ends the subtransaction and returns its reads and writes.
    #[n(2)]
    Take,
}

/// A subtransaction's response. Only the fields that the operation produces are filled in.
#[derive(Default, Encode, Decode)]
#[cfg_attr(test, derive(Debug))]
pub(in crate::server) struct SubtransactionResponse {
    #[n(0)]
    found: ReadResult,
    /// The revision read for each key, or `None` if the key did not exist.
    #[n(1)]
    read: Vec<(WireKey, Option<u64>)>,
    #[n(2)]
    written: Vec<Written>,
}

/// A buffered write: a set, or a delete if there is no value.
#[derive(Clone, Encode, Decode)]
#[cfg_attr(test, derive(Debug))]
struct Written(#[n(0)] WireKey, #[n(1)] Option<(Value, WireTtl)>);

/// The wire form of [`Ttl`]. A duration starts at the commit.
#[derive(Clone, Copy, Encode, Decode)]
#[cfg_attr(test, derive(Debug))]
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
    fn of_draft(key: Key<'static>, entry: Option<Entry>, now: Now) -> Written {
        let put = entry.map(|entry| match entry.expiry {
            Some(duration @ Expiry::Elapsed(_)) => (to_value(entry, now), WireTtl::For(now.left_ms(duration))),
            _ => (to_value(entry, now), WireTtl::AsSaid),
        });
        Written(WireKey(key), put)
    }

    fn of_command(command: Command<'static>) -> Written {
        let Set { key, value, content_type, ttl, .. } = match command {
            Command::Set(set) => set,
            Command::Delete(delete) => return Written(WireKey(delete.key), None),
            other => unreachable!("a transaction buffers only sets and deletes: {other:?}"),
        };
        let (lives, expiry) = match ttl {
            Ttl::Default => (WireTtl::AsConfigured, None),
            Ttl::Keep => (WireTtl::AsBefore, None),
            Ttl::Ms(ms) => (WireTtl::For(ms), None),
            Ttl::At(at_ms) => (WireTtl::AsSaid, Some(Expiry::Wall(at_ms))),
            Ttl::None => (WireTtl::AsSaid, None),
        };
        let entry = Entry { value, content_type, expiry, revision: Revision(0) };
        Written(WireKey(key), Some((to_value(entry, Now::default()), lives)))
    }

    fn into_command(self) -> Command<'static> {
        let Written(WireKey(key), put) = self;
        let Some((value, lives)) = put else { return Command::Delete(Delete::new(key)) };
        let ttl = match lives {
            WireTtl::AsConfigured => Ttl::Default,
            WireTtl::AsBefore => Ttl::Keep,
            WireTtl::For(ms) => Ttl::Ms(ms),
            WireTtl::AsSaid => value.expires_at_ms.map_or(Ttl::None, Ttl::At),
        };
        Command::Set(Set { content_type: content_type(&value), ttl, ..Set::new(key, value.bytes) })
    }
}

impl Session {
    /// Executes a cross-partition batch in an open transaction.
    pub(super) async fn run_in_parts(
        &self,
        principal: &Principal,
        id: TransactionId,
        command: Command<'static>,
        answer: ResponseBuilder,
    ) -> Result<Response<Bytes>, Problem> {
        if !self.router().node().supports_prepared_locks() {
            return Err(Problem::older_node());
        }
        let (runnable, wanted) = Runnable::new(self.router().node(), command);
        let in_part = async |partition: u16, id, order| {
            ask(self.router(), partition, &SubtransactionRequest { id, who: WirePrincipal::of(principal), order }).await
        };
        let reading = wanted.parts.iter().map(async |(partition, want)| {
            let placed = want.keys.keys().next().map(|key| (key.0.clone(), *partition));
            let (_, there) = self.bind(principal, id, placed).await?.ok_or_else(Problem::internal)?;
            let told = in_part(*partition, there, SubtransactionOp::Read(want.clone())).await?;
            Ok::<_, Problem>(((*partition, there), (*partition, told.found)))
        });
        // Wait for all reads even if one fails, so that no subtransaction stays busy.
        let (ids, found): (PerPartition<WireId>, PerPartition<ReadResult>) =
            join_all(reading).await.into_iter().collect::<Result<_, _>>()?;
        let bytes = found.values().map(ReadResult::bytes).sum();
        self.shared.limits.check_batch_bytes(bytes)?;
        let ground = ReadSet::new(&wanted, found);
        let (outcome, draft) = runnable.run(ground.given.clone()).await;
        let mut writes = PerPartition::<Vec<_>>::new();
        for (key, entry) in draft.into_iter().flat_map(|draft| draft.writes) {
            writes.entry(self.partitions().of(key.as_bytes())).or_default().push(Written::of_draft(
                key,
                entry,
                ground.given.now,
            ));
        }
        let has_written = !writes.is_empty();
        if has_written {
            let batch = getrandom::u64().expect("the random source worked at startup");
            self.set_writing(principal, id, (batch, true)).await?;
            let writing = writes
                .into_iter()
                .map(|(partition, writes)| in_part(partition, ids[&partition], SubtransactionOp::Write(writes)));
            let written = match join_all(writing).await.into_iter().find_map(Result::err) {
                None => self.set_writing(principal, id, (batch, false)).await,
                Some(problem) => Err(problem),
            };
            if let Err(problem) = written {
                // Roll back, because only some subtransactions may have the writes. If that fails too, the transaction
                // cannot commit and will time out.
                let _ = self.end(principal, id, false).await;
                let detail =
                    format!("the transaction has ended, and none of its writes were applied: {}", problem.detail());
                return Err(Problem::transaction_ended().with_detail(detail));
            }
        }
        let mut ran = ground.ran(outcome);
        // As in a single partition, a write has no revision before the commit.
        ran.read.0.values_mut().filter(|_| has_written).for_each(|revision| *revision = Revision(0));
        self.respond_across(runnable.command, ran, answer).await
    }

    /// Commits a cross-partition transaction. All its subtransactions end, whatever the outcome.
    pub(super) async fn commit_parts(
        &self,
        who: &WirePrincipal,
        parts: PerPartition<WireId>,
    ) -> Result<Revision, Problem> {
        let take = async |(partition, id)| {
            ask(
                self.router(),
                partition,
                &SubtransactionRequest { id, who: who.clone(), order: SubtransactionOp::Take },
            )
            .await
        };
        // Do not return a retryable error, because a repeated commit would find no subtransactions.
        let ended = |problem: Problem| match problem.code() {
            "no-leader" | "tx-busy" => Problem::transaction_ended().with_detail(format!(
                "the transaction has ended without a commit; begin another. {}",
                problem.detail()
            )),
            _ => problem,
        };
        let (mut checks, mut commands) = (Vec::new(), Vec::new());
        for SubtransactionResponse { read, written, .. } in
            join_all(parts.into_iter().map(take)).await.into_iter().collect::<Result<Vec<_>, _>>().map_err(ended)?
        {
            let condition = |read: Option<u64>| read.map_or(Condition::Absent, |at| Condition::Revision(Revision(at)));
            checks.extend(read.into_iter().map(|(WireKey(key), read)| Check { key, condition: condition(read) }));
            commands.extend(written.into_iter().map(Written::into_command));
        }
        if checks.is_empty() && commands.is_empty() {
            return Ok(Revision(0));
        }
        let access = if commands.is_empty() { Access::Read } else { Access::WriteWithRevisions };
        let keys: Vec<Key<'static>> = checks.iter().map(|check| check.key.clone()).collect();
        let whole = Transaction { checks, commands, otherwise: None, on_failure: OnFailure::Abort };
        let (runnable, wanted) = Runnable::new(self.router().node(), Command::Transaction(whole));
        let ran = runnable.across(self.router(), who.clone(), wanted, access).await;
        let ran = ran.map_err(|failure| ended(self.failed(failure)))?;
        let revision = ran.revisions().highest();
        ran.outcome?.map(|_| revision).map_err(|error| {
            ResponseBuilder::default().request_error(match error {
                Error::PreconditionFailed { failures, .. } => {
                    Error::Conflict { keys: failures.iter().map(|failure| keys[failure.index].clone()).collect() }
                }
                Error::OperationFailed { error, .. } => *error,
                other => other,
            })
        })
    }
}

impl Rpc for SubtransactionRequest {
    const KIND: Kind = Kind::InPart;
    type Response = RpcResult<SubtransactionResponse>;

    fn is_repeatable(&self) -> bool {
        // A delayed duplicate of a write could overwrite a later write to the same key.
        !matches!(self.order, SubtransactionOp::Write(_))
    }

    async fn run(&self, sessions: &Sessions) -> Option<RpcResult<SubtransactionResponse>> {
        unless_moved(sessions, self.execute(sessions).await)
    }
}

impl SubtransactionRequest {
    async fn execute(&self, sessions: &Sessions) -> Result<SubtransactionResponse, Problem> {
        self.who.check(sessions)?;
        let (inside, refuse) = (preauthorized(&sessions.shared, &Permission::Transaction)?, |error| {
            ResponseBuilder::default().request_error(error)
        });
        let commands: Vec<Command<'static>> = match self.order.clone() {
            SubtransactionOp::Read(want) => want.keys.into_keys().map(|WireKey(key)| Command::Peek { key }).collect(),
            SubtransactionOp::Write(writes) => writes.into_iter().map(Written::into_command).collect(),
            SubtransactionOp::Take => {
                let (checks, writes) = inside.transactions.lease(name_of(self.id), 0)?.into_parts().map_err(refuse)?;
                let read = |Check { key, condition }| match condition {
                    Condition::Revision(revision) => (WireKey(key), Some(revision.0)),
                    _ => (WireKey(key), None),
                };
                let (read, written) = (checks.into_iter().map(read), writes.into_iter().map(Written::of_command));
                return Ok(SubtransactionResponse {
                    read: read.collect(),
                    written: written.collect(),
                    ..SubtransactionResponse::default()
                });
            }
        };
        sessions.executor.wait_for_clock().await;
        let mut lease = inside.transactions.lease(name_of(self.id), commands.iter().map(remembered_bytes).sum())?;
        lease
            .database()
            .into_iter()
            .try_for_each(|only| commands.iter().try_for_each(|one| check_within(only, one)))?;
        let (engine, limits, order) = (inside.engine()?.clone(), sessions.shared.limits.clone(), self.order.clone());
        let running = blocking::run(move |_| {
            let (mut worker, now, mut bytes) = (engine.worker(), engine.now(), 0);
            let mut found = ReadResult { now_ms: Some(now.wall_ms()), ..ReadResult::default() };
            let mut needs =
                if let SubtransactionOp::Read(want) = order { want.keys } else { Default::default() }.into_values();
            for command in commands {
                if let Reply::Got { mut entry, revision } = lease.execute(&engine, &mut worker, &command)? {
                    let needs_value = needs.next() == Some(true);
                    entry.iter_mut().filter(|_| !needs_value).for_each(|entry| entry.value.clear());
                    bytes += entry.as_ref().map_or(0, |entry| entry.value.len());
                    limits.check_batch_bytes(bytes)?;
                    found.revision = revision.0;
                    found.versions.push(entry.map(|entry| to_version(entry, now)));
                }
            }
            Ok(found)
        });
        Ok(SubtransactionResponse { found: running.await?.map_err(refuse)?, ..SubtransactionResponse::default() })
    }
}
