//! Cross-partition RESP requests. The node fetches their keys and runs them in an optimistic transaction, so scripts
//! and MULTI behave as they do on a single store.

use std::slice;

use kvd_atomic::{Change, Failure};
use kvd_engine::Position;
use kvd_resp::commands::{Action, CommandSpec, Commands, Flags, Plan};
use kvd_resp::error::{RespError, refusal};
use kvd_resp::lcs::Lcs;
use kvd_resp::parse::Request;
use kvd_types::{Check, Command, Error, Key, Reply};
use kvd_wire::rest::problem::Problem;

use super::legacy;
use super::resp_batch::Message;
use crate::server::authorize;
use crate::server::partitions::{Access, RequestedKeys, Runnable, WirePrincipal, each_need};
use crate::server::resp::attempt::UncommittedResponses;
use crate::server::resp::connection::Connection;
use crate::server::resp::permissions;
use crate::server::resp::proxy::NO_LEADER;

impl Connection<'_> {
    /// Executes one cross-partition request outside MULTI.
    pub(super) async fn answer_across(
        &mut self,
        record: &'static CommandSpec,
        request: Request<'_>,
        plan: Plan<'_>,
    ) -> Result<(), RespError> {
        if legacy::is_merged(record) && !self.router().node().supports_prepared_locks() {
            return self.merge(record, &request, &plan).await;
        }
        // Check permissions before locking any key. The transaction checks them again, with audit logging.
        permissions::check(record, &plan, self.database, |request| self.login.principal.check_permission(request))?;
        if let Plan::Data(Commands::One(command), _) = &plan {
            self.session.shared.resp_limits.check(command).map_err(|over| refusal(&over.into()))?;
        }
        if let Plan::Action(Action::Lcs(keys, asked)) = plan {
            return self.compare_across(keys, asked).await;
        }
        let done = self.run_across(&[(record, request)], &[], false).await?;
        self.publish_after(done.messages).await;
        self.pass(done.answers);
        Ok(())
    }

    /// Runs requests as one cross-partition transaction, if the preconditions hold.
    pub(super) async fn run_across(
        &mut self,
        requests: &[(&'static CommandSpec, Request<'_>)],
        checks: &[Check<'static>],
        is_exec: bool,
    ) -> Result<UncommittedResponses, RespError> {
        let (router, mut database) = (self.router(), self.database);
        let mut wanted = RequestedKeys::new(router.node().partitions);
        checks.iter().for_each(|check| wanted.add(&check.key, false));
        for (record, request) in requests {
            let needs_values = !matches!(record.name, "exists" | "touch");
            let mut add = |key: &Key<'_>, needs_value| wanted.add(key, needs_value && needs_values);
            match record.plan(&request.in_database(database)) {
                Ok(Plan::Get(key) | Plan::Action(Action::Bits(key, _))) => add(&key, true),
                Ok(Plan::Data(Commands::One(command), _)) => each_need(&command, &mut add),
                Ok(Plan::Data(Commands::Several(all), _)) => all.iter().for_each(|one| each_need(one, &mut add)),
                Ok(Plan::Action(Action::Conditional(conditional))) => add(&conditional.key, true),
                Ok(Plan::Action(Action::BitOp(_, target, sources))) => {
                    sources.iter().for_each(|key| add(key, true));
                    add(&target, false);
                }
                Ok(Plan::Action(Action::Eval(eval))) => {
                    eval.keys()
                        .iter()
                        .filter_map(|key| Key::new(*key).ok())
                        .for_each(|key| add(&key.in_database(database), true));
                }
                Ok(Plan::Action(Action::Select(selected))) => database = selected,
                // This request needs no key.
                _ => {}
            }
        }
        let keys = wanted.parts.values().map(|want| want.keys.len()).sum();
        self.session.shared.resp_limits.check_batch_items(keys).map_err(|over| refusal(&over.into()))?;
        if keys == 0 {
            // Every request is invalid. Add a placeholder key, because a transaction needs at least one partition.
            wanted.add(&Key::empty(), false);
        }
        let writes = |record: &CommandSpec| {
            !record.flags.has(Flags::READ) && !matches!(record.name, "select" | "publish" | "spublish")
        };
        let access = match requests {
            _ if requests.iter().any(|(record, _)| writes(record)) => Access::Write,
            [_] if !is_exec && self.reads.is_local() => Access::LocalRead,
            _ => Access::Read,
        };
        let (who, requests) =
            (WirePrincipal::of(&self.login.principal), Vec::from_iter(requests.iter().map(|(_, request)| *request)));
        let account = self.account();
        let across = async || {
            let run = async |given| match Box::pin(self.draft(&requests, checks, given)).await {
                Ok((drafted, draft)) => (Ok(drafted), Some(draft)),
                Err(refusal) => (Err(refusal), None),
            };
            Box::pin(router.run_cross_partition(who.clone(), wanted.clone(), access, run)).await
        };
        let (ran, _claims) = account.bounded(across).await;
        let drafted = ran.map_err(|failure| self.failed(failure))?.outcome?;
        Ok(UncommittedResponses { answers: account.track(drafted.answers), ..drafted })
    }

    async fn publish_after(&self, messages: Vec<Message>) {
        if !messages.is_empty() {
            Box::pin(self.publish_all(&messages)).await;
        }
    }

    async fn compare_across(&mut self, keys: [Key<'_>; 2], asked: Lcs) -> Result<(), RespError> {
        let command = Command::MultiGet { keys: keys.map(Key::into_owned).into(), require_all: false };
        self.authorize(&authorize::Permission::Run(slice::from_ref(&command)))?;
        let (runnable, wanted) = Runnable::new(self.router().node(), command);
        let ran = runnable.across(self.router(), WirePrincipal::of(&self.login.principal), wanted, Access::Read).await;
        match ran.map_err(|failure| self.failed(failure))?.outcome?.map_err(|error| refusal(&error))? {
            Reply::MultiGot { entries, .. } => self.compare_entries(entries, Position::NONE, asked).await,
            other => unreachable!("MultiGet returns MultiGot: {other:?}"),
        }
        Ok(())
    }

    /// Executes FLUSHDB or FLUSHALL on all partitions.
    pub(super) async fn flush(
        &mut self,
        record: &CommandSpec,
        request: &Request<'_>,
        plan: &Plan<'_>,
    ) -> Result<(), RespError> {
        let (shared, principal) = (&self.session.shared, &self.login.principal);
        permissions::check(record, plan, self.database, |request| shared.authorize(principal, request).map(drop))?;
        if !self.router().node().supports_prepared_locks() {
            return self.flush_each(record, request).await;
        }
        let Plan::Data(Commands::One(command), _) = plan else { unreachable!("a flush is one command") };
        let change = Change::clear(command).expect("a data command without keys must be a flush");
        let all = 0..self.router().node().partitions.count();
        let cleared = Box::pin(self.router().with_partitions_locked(
            WirePrincipal::of(principal),
            all,
            Some(change),
            async || (),
        ))
        .await;
        cleared.map_err(|failure| self.failed(failure))?;
        self.ok();
        Ok(())
    }

    fn failed(&self, failure: Failure) -> RespError {
        match failure {
            Failure::Busy => format!("TRYAGAIN {}", Problem::keys_held().detail()).into(),
            Failure::NoLeader(_) => NO_LEADER.into(),
            Failure::Refused(refusal) => refusal.text.into(),
            Failure::TooLarge(bytes) => refusal(&Error::from(
                self.session.shared.resp_limits.check_batch_bytes(bytes).expect_err("the size exceeds the limit"),
            )),
            Failure::OutcomeUnknown => format!("MISCONF {}", Problem::decision_unknown().detail()).into(),
        }
    }
}
