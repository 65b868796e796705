//! Atomic cross-partition REST commands, including deletion of a prefix or of all keys.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use http::Response;
use kvd_atomic::{Change, Failure};
use kvd_engine::fill_in_revision;
use kvd_types::{Command, Error, Key, Reply, Revision};
use kvd_wire::rest::body::{DeletePrefixAnswer, Format};
use kvd_wire::rest::partitions::{CrossPartitionContext, Revisions};
use kvd_wire::rest::problem::Problem;
use kvd_wire::rest::response::ResponseBuilder;

use super::RequestContext;
use super::forwarded::read_as;
use super::wire::rpc_problem;
use crate::server::blocking;
use crate::server::execute::{LONG_WORK_BYTES, batch_bytes, is_read};
use crate::server::partitions::{Access, Executed, Failed, Runnable, WirePrincipal};
use crate::server::rest::Session;

impl Session {
    /// Executes a cross-partition multi-get, multi-set, multi-delete or transaction.
    pub(super) async fn run_across(
        &self,
        who: WirePrincipal,
        command: Command<'static>,
        answer: ResponseBuilder,
    ) -> Result<Response<Bytes>, Problem> {
        let access = match &command {
            Command::MultiGet { .. } if self.reads_of(&answer, 2)?.is_local() => Access::LocalRead,
            Command::MultiGet { .. } => Access::Read,
            Command::Transaction(_) if is_read(&command) => Access::Read,
            _ => Access::WriteWithRevisions,
        };
        let (runnable, wanted) = Runnable::new(self.router().node(), command);
        let ran = runnable.across(self.router(), who, wanted, access).await;
        self.respond_across(runnable.command, ran.map_err(|failure| self.failed(failure))?, answer).await
    }

    /// Builds a cross-partition response, in which each key has the epoch and revision of its own partition.
    pub(super) async fn respond_across(
        &self,
        command: Arc<Command<'static>>,
        ran: Executed<Result<Result<Reply, Error>, blocking::Failed>>,
        answer: ResponseBuilder,
    ) -> Result<Response<Bytes>, Problem> {
        let (node, revisions, Executed { outcome, now, written, .. }) =
            (Arc::clone(self.router().node()), ran.revisions(), ran);
        let mut result = outcome?;
        let is_short = result.as_ref().map_or(0, batch_bytes) < LONG_WORK_BYTES;
        let respond = move || {
            let place = |key: &Key<'_>| {
                let partition = node.partitions.of(key.as_bytes());
                (node.epoch_of(partition), written.0.get(&partition).copied().unwrap_or_default())
            };
            if let (Command::Transaction(asked), Ok(Reply::Transaction { failed_checks, replies, .. })) =
                (&*command, &mut result)
            {
                let keys = asked.branch(failed_checks.is_empty()).iter().map(Command::single_key);
                keys.zip(replies)
                    .for_each(|(key, reply)| fill_in_revision(reply, key.map(|key| place(key).1).unwrap_or_default()));
            }
            answer.respond_cross_partition(
                &CrossPartitionContext { now, revisions: &revisions, place: &place },
                &command,
                result,
            )
        };
        if is_short { respond() } else { blocking::run(move |_| respond()).await? }
    }

    /// Executes an already authorized deletion on these partitions.
    pub(super) async fn delete_all(
        &self,
        asker: &RequestContext<'_>,
        partitions: Range<u16>,
        change: Change,
        answer: &ResponseBuilder,
    ) -> Result<Response<Bytes>, Problem> {
        if !self.router().node().supports_prepared_locks() {
            return self.delete_each(asker.head, partitions, answer).await;
        }
        let deleting = self.router().with_partitions_locked(
            WirePrincipal::of(&asker.principal),
            partitions.clone(),
            Some(change),
            async || (),
        );
        let ((), applied) = Box::pin(deleting).await.map_err(|failure| self.failed(failure))?;
        if let Some(late) = partitions.into_iter().find(|partition| !applied.contains_key(partition)) {
            return Err(Problem::outcome_unknown().with_detail(format!(
                "the deletion was committed, but the number of deleted keys is unknown because partition {late} did \
                 not report its count. Do not send it again"
            )));
        }
        let revisions =
            Revisions(applied.iter().map(|(partition, one)| (*partition, Revision(one.revision))).collect());
        let deleted = applied.values().map(|one| one.deleted).sum();
        Ok(answer.merged(&revisions, &DeletePrefixAnswer { deleted, revision: revisions.highest() }))
    }

    /// Converts a two-phase commit failure into an error response.
    pub(super) fn failed(&self, failure: Failure) -> Problem {
        match failure {
            Failure::Busy => Problem::keys_held(),
            Failure::NoLeader(partition) => rpc_problem(partition, Failed::NoLeader),
            Failure::Refused(refusal) => read_as(Format::Cbor, &refusal.problem).unwrap_or_else(|problem| problem),
            Failure::TooLarge(bytes) => self
                .shared
                .limits
                .check_batch_bytes(bytes)
                .expect_err(
                    "the size exceeds \
                 the limit",
                )
                .into(),
            Failure::OutcomeUnknown => Problem::decision_unknown(),
        }
    }
}
