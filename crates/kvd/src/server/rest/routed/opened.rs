//! Open transactions that span several partitions. Each partition has a subtransaction that records its reads and
//! buffers its writes. The commit collects these from all partitions and applies them as one cross-partition write.

use bytes::Bytes;
use futures_util::future::join_all;
use http::Response;
use kvd_atomic::cbor::SentKey;
use kvd_atomic::{Found, Parts, Value, Want};
use kvd_types::{
    Check, Command, Condition, Delete, Entry, Error, Expiry, Key, Now, OnFailure, Reply, Revision, Set, Transaction,
    Ttl,
};
use kvd_wire::rest::database::check_within;
use kvd_wire::rest::problem::Problem;
use kvd_wire::rest::response::Answer;
use kvd_wire::rest::transaction::TransactionId;
use minicbor::{Decode, Encode};

use super::judged;
use super::records::name_of;
use super::sent::{Done, SentId, ask, unless_moved};
use crate::server::blocking;
use crate::server::door::{Principal, Request};
use crate::server::partitions::{
    Access, Ground, Kind, Runnable, Sessions, Who, Work, content_type, to_value, to_version,
};
use crate::server::rest::Session;
use crate::server::transactions::remembered_bytes;

/// An RPC to one subtransaction.
#[derive(Encode, Decode)]
#[cfg_attr(test, derive(Debug))]
pub(in crate::server) struct InPart {
    #[n(0)]
    id: SentId,
    #[n(1)]
    who: Who,
    #[n(2)]
    order: Order,
}

#[derive(Clone, Encode, Decode)]
#[cfg_attr(test, derive(Debug))]
enum Order {
    #[n(0)]
    Read(#[n(0)] Want),
    #[n(1)]
    Write(#[n(0)] Vec<Written>),
    /// Ends the subtransaction and returns its reads and writes.
    #[n(2)]
    Take,
}

/// A subtransaction's response. Only the fields that the operation produces are filled in.
#[derive(Default, Encode, Decode)]
#[cfg_attr(test, derive(Debug))]
pub(in crate::server) struct Told {
    #[n(0)]
    found: Found,
    /// The revision read for each key, or `None` if the key did not exist.
    #[n(1)]
    read: Vec<(SentKey, Option<u64>)>,
    #[n(2)]
    written: Vec<Written>,
}

/// A buffered write: a set, or a delete if there is no value.
#[derive(Clone, Encode, Decode)]
#[cfg_attr(test, derive(Debug))]
struct Written(#[n(0)] SentKey, #[n(1)] Option<(Value, Lives)>);

/// The wire form of [`Ttl`]. A duration starts at the commit.
#[derive(Clone, Copy, Encode, Decode)]
#[cfg_attr(test, derive(Debug))]
enum Lives {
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
            Some(duration @ Expiry::Elapsed(_)) => (to_value(entry, now), Lives::For(now.left_ms(duration))),
            _ => (to_value(entry, now), Lives::AsSaid),
        });
        Written(SentKey(key), put)
    }

    fn of_command(command: Command<'static>) -> Written {
        let Set { key, value, content_type, ttl, .. } = match command {
            Command::Set(set) => set,
            Command::Delete(delete) => return Written(SentKey(delete.key), None),
            other => unreachable!("a transaction buffers only sets and deletes: {other:?}"),
        };
        let (lives, expiry) = match ttl {
            Ttl::Default => (Lives::AsConfigured, None),
            Ttl::Keep => (Lives::AsBefore, None),
            Ttl::Ms(ms) => (Lives::For(ms), None),
            Ttl::At(at_ms) => (Lives::AsSaid, Some(Expiry::Wall(at_ms))),
            Ttl::None => (Lives::AsSaid, None),
        };
        let entry = Entry { value, content_type, expiry, revision: Revision(0) };
        Written(SentKey(key), Some((to_value(entry, Now::default()), lives)))
    }

    fn into_command(self) -> Command<'static> {
        let Written(SentKey(key), put) = self;
        let Some((value, lives)) = put else { return Command::Delete(Delete::new(key)) };
        let ttl = match lives {
            Lives::AsConfigured => Ttl::Default,
            Lives::AsBefore => Ttl::Keep,
            Lives::For(ms) => Ttl::Ms(ms),
            Lives::AsSaid => value.expires_at_ms.map_or(Ttl::None, Ttl::At),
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
        answer: Answer,
    ) -> Result<Response<Bytes>, Problem> {
        if !self.router().node().has_holds() {
            return Err(Problem::older_node());
        }
        let (runnable, wanted) = Runnable::new(self.router().node(), command);
        let in_part = async |partition: u16, id, order| {
            ask(self.router(), partition, &InPart { id, who: Who::of(principal), order }).await
        };
        let reading = wanted.parts.iter().map(async |(partition, want)| {
            let placed = want.keys.keys().next().map(|key| (key.0.clone(), *partition));
            let (_, there) = self.bind(principal, id, placed).await?.ok_or_else(Problem::internal)?;
            let told = in_part(*partition, there, Order::Read(want.clone())).await?;
            Ok::<_, Problem>(((*partition, there), (*partition, told.found)))
        });
        // Wait for all reads even if one fails, so that no subtransaction stays busy.
        let (ids, found): (Parts<SentId>, Parts<Found>) =
            join_all(reading).await.into_iter().collect::<Result<_, _>>()?;
        let bytes = found.values().map(Found::bytes).sum();
        self.shared.limits.check_batch_bytes(bytes)?;
        let ground = Ground::new(&wanted, found);
        let (outcome, draft) = runnable.run(ground.given.clone()).await;
        let mut writes = Parts::<Vec<_>>::new();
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
            let writing =
                writes.into_iter().map(|(partition, writes)| in_part(partition, ids[&partition], Order::Write(writes)));
            let written = match join_all(writing).await.into_iter().find_map(Result::err) {
                None => self.set_writing(principal, id, (batch, false)).await,
                Some(problem) => Err(problem),
            };
            if let Err(problem) = written {
                // Roll back, because only some subtransactions may have the writes. If that fails too, the transaction
                // cannot commit and will time out.
                let _ = self.end(principal, id, false).await;
                let detail = format!("the transaction has ended, and none of its writes were applied: {}", problem.detail());
                return Err(Problem::transaction_ended().with_detail(detail));
            }
        }
        let mut ran = ground.ran(outcome);
        // As in a single partition, a write has no revision before the commit.
        ran.read.0.values_mut().filter(|_| has_written).for_each(|revision| *revision = Revision(0));
        self.respond_across(runnable.command, ran, answer).await
    }

    /// Commits a cross-partition transaction. All its subtransactions end, whatever the outcome.
    pub(super) async fn commit_parts(&self, who: &Who, parts: Parts<SentId>) -> Result<Revision, Problem> {
        let take = async |(partition, id)| {
            ask(self.router(), partition, &InPart { id, who: who.clone(), order: Order::Take }).await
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
        for Told { read, written, .. } in
            join_all(parts.into_iter().map(take)).await.into_iter().collect::<Result<Vec<_>, _>>().map_err(ended)?
        {
            let condition = |read: Option<u64>| read.map_or(Condition::Absent, |at| Condition::Revision(Revision(at)));
            checks.extend(read.into_iter().map(|(SentKey(key), read)| Check { key, condition: condition(read) }));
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
            Answer::default().refuse_whole(match error {
                Error::PreconditionFailed { failures, .. } => {
                    Error::Conflict { keys: failures.iter().map(|failure| keys[failure.index].clone()).collect() }
                }
                Error::OperationFailed { error, .. } => *error,
                other => other,
            })
        })
    }
}

impl Work for InPart {
    const KIND: Kind = Kind::InPart;
    type Done = Done<Told>;

    fn is_repeatable(&self) -> bool {
        // A delayed duplicate of a write could overwrite a later write to the same key.
        !matches!(self.order, Order::Write(_))
    }

    async fn run(&self, sessions: &Sessions) -> Option<Done<Told>> {
        unless_moved(sessions, self.carry_out(sessions).await)
    }
}

impl InPart {
    async fn carry_out(&self, sessions: &Sessions) -> Result<Told, Problem> {
        self.who.check(sessions)?;
        let (inside, refuse) =
            (judged(&sessions.shared, &Request::Transaction)?, |error| Answer::default().refuse_whole(error));
        let commands: Vec<Command<'static>> = match self.order.clone() {
            Order::Read(want) => want.keys.into_keys().map(|SentKey(key)| Command::Peek { key }).collect(),
            Order::Write(writes) => writes.into_iter().map(Written::into_command).collect(),
            Order::Take => {
                let (checks, writes) = inside.transactions.lease(name_of(self.id), 0)?.into_parts().map_err(refuse)?;
                let read = |Check { key, condition }| match condition {
                    Condition::Revision(revision) => (SentKey(key), Some(revision.0)),
                    _ => (SentKey(key), None),
                };
                let (read, written) = (checks.into_iter().map(read), writes.into_iter().map(Written::of_command));
                return Ok(Told { read: read.collect(), written: written.collect(), ..Told::default() });
            }
        };
        sessions.executor.has_time().await;
        let mut lease = inside.transactions.lease(name_of(self.id), commands.iter().map(remembered_bytes).sum())?;
        lease
            .database()
            .into_iter()
            .try_for_each(|only| commands.iter().try_for_each(|one| check_within(only, one)))?;
        let (engine, limits, order) = (inside.engine()?.clone(), sessions.shared.limits.clone(), self.order.clone());
        let running = blocking::run(move |_| {
            let (mut worker, now, mut bytes) = (engine.worker(), engine.now(), 0);
            let mut found = Found { now_ms: Some(now.wall_ms()), ..Found::default() };
            let mut needs = if let Order::Read(want) = order { want.keys } else { Default::default() }.into_values();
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
        Ok(Told { found: running.await?.map_err(refuse)?, ..Told::default() })
    }
}
