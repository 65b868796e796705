//! WATCH and EXEC on a node. The node keeps the queue and the versions, so a transaction outlasts a change of leader. At EXEC the
//! partitions run what is about keys, and the node answers the rest in its place.

use futures_util::future::try_join_all;
use kvd_types::Check;
use kvd_wire::resp::answers;
use kvd_wire::resp::commands::{Action, Flags, Plan, Record};
use kvd_wire::resp::error::Refusal;
use kvd_wire::resp::parse::Request;

use super::places::{self, Place};
use crate::server::partitions::Group;
use crate::server::resp::attempt::Drafted;
use crate::server::resp::connection::{Connection, OUTPUT_BYTES_MAX};

/// Whether the partition runs a queued command. It needs SELECT for the keys behind it, and keeps messages in order.
fn is_for_partition(record: &Record) -> bool {
    record.keys.first != 0 || record.flags.has(Flags::MOVABLE_KEYS) || record.name == "select" || record.publishes()
}

impl Connection<'_> {
    pub(super) fn enqueue_routed(&mut self, record: &'static Record, request: &Request<'_>) {
        match places::check_inside(record, "MULTI") {
            Ok(()) => self.enqueue(record, request),
            Err(refusal) => self.refuse_unknown(request, &refusal),
        }
    }

    pub(super) async fn watch_routed(&mut self, record: &'static Record, request: &Request<'_>) -> Result<(), Refusal> {
        let partitions = self.router().node().partitions;
        let before = self.watched.first().map_or(Place::Nowhere, |key| Place::Nowhere.with(partitions, key.as_bytes()));
        match before.with_request(partitions, record, request) {
            Place::One { partition, slot } => self.check_led(partition, slot, record)?,
            _ if self.redirects() => return Err(places::crossing(record)),
            _ => {}
        }
        let (mut parts, session) = (self.split(record, request), self.session);
        try_join_all(parts.values_mut().map(|part| part.answer(session))).await?;
        let mut versions = parts.values().flat_map(|part| &part.done.watched);
        versions.try_for_each(|one| self.watched.add(one.check(), &session.shared.resp_limits))?;
        self.ok();
        Ok(())
    }

    pub(super) async fn exec_routed(&mut self, exec: &Record) -> Result<(), Refusal> {
        let Some((queue, checks)) = self.begin_exec() else { return Ok(()) };
        let partitions = self.router().node().partitions;
        let mut place = checks.iter().fold(Place::Nowhere, |place, one| place.with(partitions, one.key.as_bytes()));
        for (record, request) in queue.queued() {
            // It may have been queued while the node was loading.
            places::check_inside(record, "MULTI")?;
            place = place.with_request(partitions, record, &request);
            // Before they run. A bad script is refused in its place among the answers.
            let _ = self.learn_of(record, &request);
        }
        let requests: Vec<_> = queue.queued().filter(|(record, _)| is_for_partition(record)).collect();
        let Drafted { checks_hold, answers: mut rest, messages } = match place {
            Place::One { partition, slot } => {
                self.check_led(partition, slot, exec)?;
                self.run_in(partition, &requests, checks).await?
            }
            Place::Nowhere => self.run_in(self.any_partition(), &requests, checks).await?,
            Place::Several if self.redirects() => return Err(places::crossing(exec)),
            Place::Several => self.run_across(&requests, &checks, true).await?,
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
                self.tell_beside(record, &request, &mut told_bytes).await;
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
            // The partition knows no subscribers.
            let counted =
                (has_run && record.publishes()).then(|| published.get(&(record.name, request.value(1)))).flatten();
            self.pass(counted.cloned().unwrap_or(answer));
        }
        Ok(())
    }

    /// Has one partition run a transaction.
    async fn run_in(
        &self,
        partition: u16,
        requests: &[(&'static Record, Request<'_>)],
        checks: Vec<Check<'static>>,
    ) -> Result<Drafted, Refusal> {
        let mut part = self.empty_part(Group::Partition(partition));
        requests.iter().for_each(|(record, request)| part.unit.push(record, request));
        part.unit.set_watched(checks);
        let mut answers = part.answer(self.session).await?;
        Ok(Drafted { checks_hold: answers::open(&mut answers).is_some(), answers, messages: part.done.messages })
    }

    /// Answers a queued command that is not about keys. `told_bytes` counts such answers.
    async fn tell_beside(&mut self, record: &'static Record, request: &Request<'_>, told_bytes: &mut usize) {
        let action = match record.plan(request) {
            Ok(Plan::Action(action)) => action,
            Ok(_) => unreachable!("a flush is not queued, and other commands of the store name keys"),
            Err(refusal) => return self.output.error(&refusal),
        };
        let before = self.output.len();
        let told =
            if *told_bytes < OUTPUT_BYTES_MAX { self.act_with_nodes(record, request, &action).await } else { None };
        *told_bytes += self.output.len() - before;
        match told {
            Some(Ok(())) => {}
            Some(Err(refusal)) => self.output.error(&refusal),
            None => self.tell_queued(&action, told_bytes),
        }
    }
}
