//! Commands whose keys span partitions, including the deletion of a prefix or of all keys. They are atomic.

use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;

use futures_util::future::{LocalBoxFuture, join_all};
use kvd_engine::{SuppliedKeys, WriteSet, fill_in_revision};
use kvd_rest::partitions::Revisions;
use kvd_rest::transaction::TransactionId;
use kvd_two_phase::{Change, PerPartition, ReadResult};
use kvd_types::{Command, Database, Error, Now, Reply, Revision};

use super::codec::WireId;
use super::cross_partition::allowance::Allowance;
use super::cross_partition::command::Runnable;
use super::cross_partition::read_set::{ReadSet, RequestedKeys};
use super::cross_partition::{CrossResult, Intent};
use super::router::Partitioned;
use super::rpc::WirePrincipal;
use super::subtransactions::{SubtransactionOp, SubtransactionRequest, Written};
use super::transactions;
use crate::access::{Access, is_read};
use crate::budget::claims;
use crate::context::{Context, Executed, PartitionVersions, Receipt};
use crate::error::StoreError;

impl Partitioned {
    /// Executes an authorized command across its partitions. The result has already passed their barriers.
    pub fn execute<'a>(
        self: &'a Rc<Self>,
        cx: &'a Context<'_>,
        command: &'a Command<'_>,
    ) -> LocalBoxFuture<'a, Result<Executed, StoreError>> {
        Box::pin(async move {
            cx.limits.check(command)?;

            let cross_result = match (Change::clear(command), cx.transaction) {
                (Some(change), _) => {
                    let (deleted, written) = self.delete_all(cx, 0..self.node.partitions.count(), change).await?;
                    let outcome = Ok(Ok(Reply::Cleared { revision: written.highest(), deleted }));
                    CrossResult { outcome, now: Now::default(), read: Revisions::default(), written }
                }
                (None, Some(id)) => Box::pin(self.execute_in_transaction(cx, id, command)).await?,
                (None, None) => {
                    let intent = if is_read(command) {
                        if self.node.reads_of(cx.reads, 2)?.is_local() { Intent::LocalRead } else { Intent::Read }
                    } else if cx.needs_revisions {
                        Intent::WriteWithRevisions
                    } else {
                        Intent::Write
                    };
                    let (runnable, keys) = Runnable::new(&self.node, command.clone().into_owned(), cx.needs_values);
                    runnable.across(self, (WirePrincipal::of(cx.principal), cx.writer), keys, intent).await?
                }
            };

            let revisions = cross_result.revisions();
            let CrossResult { outcome, now, written, .. } = cross_result;
            let versions =
                PartitionVersions { now, revisions, written, partitions: self.node.partitions, epoch: self.node.epoch };
            let mut result = outcome?;
            if let (Command::Transaction(transaction), Ok(Reply::Transaction { failed_checks, replies, .. })) =
                (command, &mut result)
                && cx.needs_revisions
            {
                for (command, reply) in transaction.branch(failed_checks.is_empty()).iter().zip(replies) {
                    fill_in_revision(reply, command.single_key().map(|key| versions.of(key).1).unwrap_or_default());
                }
            }

            let receipt = Receipt::new(None, cx.reads);
            Ok(Executed { result, receipt, partitions: Some(Box::new(versions)) })
        })
    }

    /// Fetches the keys of a procedure, calls `run` with them, and commits the write set that it returns.
    pub async fn run_procedure<T>(
        self: &Rc<Self>,
        cx: &Context<'_>,
        parts: &[Access<'_>],
        run: impl AsyncFnMut(Arc<SuppliedKeys>) -> (T, Option<WriteSet>),
    ) -> Result<T, StoreError> {
        let mut keys = RequestedKeys::new(self.node.partitions);
        for part in parts {
            keys.add(part, true);
        }
        cx.limits.check_batch_items(keys.parts.values().map(|request| request.keys.len()).sum())?;
        if keys.parts.is_empty() {
            // No key is valid. Add a placeholder, because a transaction needs at least one partition.
            keys.add(&Access::Get(Database::ZERO, &[b""]), false);
        }

        let intent = if parts.iter().any(Access::writes) { Intent::Write } else { Intent::Read };
        Ok(self.run_cross_partition((WirePrincipal::of(cx.principal), cx.writer), keys, intent, run).await?.outcome)
    }

    /// Executes an authorized deletion on these partitions. Returns the number of deleted keys and the revisions.
    pub(crate) async fn delete_all(
        self: &Rc<Self>,
        cx: &Context<'_>,
        mut partitions: Range<u16>,
        change: Change,
    ) -> Result<(u64, Revisions), StoreError> {
        let deleting = self.with_partitions_locked(
            WirePrincipal::of(cx.principal),
            partitions.clone(),
            Some((change, cx.writer)),
            async || (),
        );
        let ((), applied) = Box::pin(deleting).await?;
        if let Some(late) = partitions.find(|partition| cx.needs_revisions && !applied.contains_key(partition)) {
            return Err(StoreError::OUTCOME_UNKNOWN.explained(format!(
                "the deletion was committed, but the number of deleted keys is unknown because partition {late} did not \
                 report its count. Do not send it again"
            )));
        }

        let revisions = applied.iter().map(|(partition, part)| (*partition, Revision(part.revision))).collect();
        Ok((applied.values().map(|part| part.deleted).sum(), Revisions(revisions)))
    }

    /// Executes a command in an open transaction: reads its keys in the subtransactions, and buffers its writes there.
    async fn execute_in_transaction(
        self: &Rc<Self>,
        cx: &Context<'_>,
        id: TransactionId,
        command: &Command<'_>,
    ) -> Result<CrossResult<Result<Result<Reply, Error>, StoreError>>, StoreError> {
        let principal = cx.principal;
        let (runnable, keys) = Runnable::new(&self.node, command.clone().into_owned(), &|_| true);
        let call = async |partition: u16, id, order| {
            self.call(partition, &SubtransactionRequest { id, principal: WirePrincipal::of(principal), order }).await
        };
        let mut allowance = Allowance::new(&keys.parts);
        let (ids, found) = loop {
            let reading = keys.parts.iter().map(async |(partition, request)| {
                let placed = request.keys.keys().next().map(|key| (key.0.clone(), *partition));
                let (_, subtransaction) =
                    transactions::bind(self, principal, id, placed).await?.ok_or(StoreError::Internal)?;
                let read = SubtransactionOp::Read(allowance.limit(*partition, request));
                let response = call(*partition, subtransaction, read).await?;
                Ok::<_, StoreError>(((*partition, subtransaction), (*partition, response.found)))
            });
            // Wait for all reads even if one fails, so that no subtransaction stays busy.
            let (ids, found): (PerPartition<WireId>, PerPartition<ReadResult>) =
                join_all(reading).await.into_iter().collect::<Result<_, _>>()?;
            cx.limits.check_reply_bytes(found.values().map(ReadResult::bytes).sum())?;

            if allowance.accept(&found) {
                break (ids, found);
            }
            if claims::is_refused() {
                return Err(StoreError::NoResponseMemory);
            }
        };

        let read_set = ReadSet::new(&keys, found);
        let (outcome, write_set) = runnable.run(read_set.supplied.clone()).await;
        let mut writes = PerPartition::<Vec<_>>::new();
        for (key, entry) in write_set.into_iter().flat_map(|write_set| write_set.writes) {
            writes.entry(self.node.partitions.of(key.as_bytes())).or_default().push(Written::of_entry(
                key,
                entry,
                read_set.supplied.now,
            ));
        }
        let mut cross_result = read_set.into_result(outcome);
        if writes.is_empty() {
            return Ok(cross_result);
        }

        let batch = getrandom::u64().expect("the random source worked at startup");
        transactions::set_writing(self, principal, id, (batch, true)).await?;
        let writing = writes
            .into_iter()
            .map(|(partition, writes)| call(partition, ids[&partition], SubtransactionOp::Write(writes)));
        let written = match join_all(writing).await.into_iter().find_map(Result::err) {
            None => transactions::set_writing(self, principal, id, (batch, false)).await,
            Some(error) => Err(error),
        };
        if let Err(error) = written {
            // Roll back, because only some subtransactions may have the writes. If that fails too, the transaction cannot
            // commit and will time out.
            let _ = transactions::end(self, principal, id, false).await;
            let message = format!("the transaction has ended, and none of its writes were applied: {error}");
            return Err(StoreError::TransactionEnded.explained(message));
        }

        // As in a single partition, a write has no revision before the commit.
        for revision in cross_result.read.0.values_mut() {
            *revision = Revision(0);
        }
        Ok(cross_result)
    }
}
