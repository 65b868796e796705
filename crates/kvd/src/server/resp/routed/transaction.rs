//! WATCH and EXEC on a partitioned node. The node keeps the queue and the watched revisions, so a transaction survives
//! a leader change. At EXEC, the partitions run the commands with keys, and the node fills in the other responses.

use futures_util::future::try_join_all;
use kvd_resp::answers;
use kvd_resp::commands::{Action, CommandSpec, Flags, Plan};
use kvd_resp::error::RespError;
use kvd_resp::parse::Request;
use kvd_types::Check;

use super::placement::{self, Placement};
use crate::server::partitions::Group;
use crate::server::resp::attempt::UncommittedResponses;
use crate::server::resp::connection::{Connection, OUTPUT_BYTES_MAX};

/// Returns whether a queued command runs on the partition. This includes SELECT, which affects later keys, and PUBLISH,
/// which must stay in order.
fn is_for_partition(record: &CommandSpec) -> bool {
    record.keys.first != 0 || record.flags.has(Flags::MOVABLE_KEYS) || record.name == "select" || record.publishes()
}

impl Connection<'_> {
    pub(super) fn enqueue_routed(&mut self, record: &'static CommandSpec, request: &Request<'_>) {
        match placement::check_inside(record, "MULTI") {
            Ok(()) => self.enqueue(record, request),
            Err(refusal) => self.refuse_unknown(request, &refusal),
        }
    }

    pub(super) async fn watch_routed(
        &mut self,
        record: &'static CommandSpec,
        request: &Request<'_>,
    ) -> Result<(), RespError> {
        let partitions = self.router().node().partitions;
        let before =
            self.watched.first().map_or(Placement::Nowhere, |key| Placement::Nowhere.with(partitions, key.as_bytes()));
        match before.with_request(partitions, record, request) {
            Placement::One { partition, slot } => self.check_led(partition, slot, record)?,
            _ if self.redirects() => return Err(placement::cross_slot_error(record)),
            _ => {}
        }
        let (mut parts, session) = (self.split(record, request), self.session);
        try_join_all(parts.values_mut().map(|part| part.answer(session))).await?;
        let mut versions = parts.values().flat_map(|part| &part.done.watched);
        versions.try_for_each(|one| self.watched.add(one.check(), &session.shared.resp_limits))?;
        self.ok();
        Ok(())
    }

    pub(super) async fn exec_routed(&mut self, exec: &CommandSpec) -> Result<(), RespError> {
        let Some((queue, checks)) = self.begin_exec() else { return Ok(()) };
        let partitions = self.router().node().partitions;
        let mut place = checks.iter().fold(Placement::Nowhere, |place, one| place.with(partitions, one.key.as_bytes()));
        for (record, request) in queue.queued() {
            // Check again that the command is allowed in MULTI, because it may have been queued while the node was
            // still loading.
            placement::check_inside(record, "MULTI")?;
            place = place.with_request(partitions, record, &request);
            // Cache scripts before they run. An invalid script reports its error later, in its own response.
            let _ = self.cache_script_of(record, &request);
        }
        let requests: Vec<_> = queue.queued().filter(|(record, _)| is_for_partition(record)).collect();
        let UncommittedResponses { checks_hold, answers: mut rest, messages } = match place {
            Placement::One { partition, slot } => {
                self.check_led(partition, slot, exec)?;
                self.run_in(partition, &requests, checks).await?
            }
            Placement::Nowhere => self.run_in(self.any_partition(), &requests, checks).await?,
            Placement::Several if self.redirects() => return Err(placement::cross_slot_error(exec)),
            Placement::Several => self.run_across(&requests, &checks, true).await?,
        };
        if !checks_hold {
            self.output.null_array();
            return Ok(());
        }
        let published = self.publish_all(&messages).await;
        self.output.array(queue.queued().count());
        let mut told_bytes = 0;
        for (record, request) in queue.queued() {
            if !is_for_partition(record) {
                self.execute_keyless(record, &request, &mut told_bytes).await;
                continue;
            }
            let answer = answers::take(&mut rest);
            let has_run = answers::refusal(&answer).is_none();
            if has_run
                && record.name == "select"
                && let Ok(Plan::Action(Action::Select(database))) = record.plan(&request)
            {
                self.select(database);
            }
            // Use the subscriber count from publishing, because the partition has no subscribers.
            let counted =
                (has_run && record.publishes()).then(|| published.get(&(record.name, request.value(1)))).flatten();
            self.pass(counted.cloned().unwrap_or(answer));
        }
        Ok(())
    }

    /// Runs a transaction on a single partition.
    async fn run_in(
        &self,
        partition: u16,
        requests: &[(&'static CommandSpec, Request<'_>)],
        checks: Vec<Check<'static>>,
    ) -> Result<UncommittedResponses, RespError> {
        let mut part = self.empty_part(Group::Partition(partition));
        requests.iter().for_each(|(record, request)| part.unit.push(record, request));
        part.unit.set_watched(checks);
        let mut answers = part.answer(self.session).await?;
        Ok(UncommittedResponses {
            checks_hold: answers::open(&mut answers).is_some(),
            answers,
            messages: part.done.messages,
        })
    }

    /// Executes a queued command that has no keys. `told_bytes` accumulates the size of such responses.
    async fn execute_keyless(&mut self, record: &'static CommandSpec, request: &Request<'_>, told_bytes: &mut usize) {
        let action = match record.plan(request) {
            Ok(Plan::Action(action)) => action,
            Ok(_) => unreachable!("flushes are not queued, and all other store commands have keys"),
            Err(refusal) => return self.output.error(&refusal),
        };
        let before = self.output.len();
        let told =
            if *told_bytes < OUTPUT_BYTES_MAX { self.act_with_nodes(record, request, &action).await } else { None };
        *told_bytes += self.output.len() - before;
        match told {
            Some(Ok(())) => {}
            Some(Err(refusal)) => self.output.error(&refusal),
            None => self.execute_queued_action(&action, told_bytes),
        }
    }
}
