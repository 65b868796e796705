//! WATCH and EXEC on a node. The node keeps the queue and the versions, so a transaction outlasts a change of leader. At EXEC the
//! partition runs what is about keys, and the node answers the rest in its place.

use kvd_wire::resp::answers;
use kvd_wire::resp::commands::{Action, Flags, Plan, Record};
use kvd_wire::resp::error::Refusal;
use kvd_wire::resp::parse::Request;

use super::parts::Part;
use super::places::{self, Place};
use crate::server::partitions::Group;
use crate::server::resp::connection::{Connection, OUTPUT_BYTES_MAX};

/// Whether the partition runs a queued command. It needs SELECT for the keys behind it, and keeps messages in order.
fn is_for_partition(record: &Record) -> bool {
    record.keys.first != 0 || record.flags.has(Flags::MOVABLE_KEYS) || matches!(record.name, "select" | "publish")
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
        let Place::One { partition, slot } = before.with_request(partitions, record, request) else {
            return Err(places::crossing(record));
        };
        self.check_led(partition, slot, record)?;
        let mut part = self.part(Group::Partition(partition), record, request);
        let answer = part.answer(self.session).await?;
        part.done.watched.iter().try_for_each(|one| self.watched.add(one.check(), &self.session.shared.limits))?;
        self.pass(answer);
        Ok(())
    }

    pub(super) async fn exec_routed(&mut self, exec: &Record) -> Result<(), Refusal> {
        let Some((queue, checks)) = self.begin_exec() else { return Ok(()) };
        let (partitions, mut unit) = (self.router().node().partitions, self.unit());
        let mut place =
            checks.first().map_or(Place::Nowhere, |one| Place::Nowhere.with(partitions, one.key.as_bytes()));
        for (record, request) in queue.queued() {
            // It may have been queued while the node was loading.
            places::check_inside(record, "MULTI")?;
            place = place.with_request(partitions, record, &request);
            // Before they run. A bad script is refused in its place among the answers.
            let _ = self.learn_of(record, &request);
            if is_for_partition(record) {
                unit.push(record, &request);
            }
        }
        let partition = match place {
            Place::One { partition, slot } => self.check_led(partition, slot, exec).map(|()| partition)?,
            Place::Several => return Err(places::crossing(exec)),
            Place::Nowhere => self.any_partition(),
        };
        unit.set_watched(checks);
        let mut part = Part::new(Group::Partition(partition), unit);
        let mut rest = part.answer(self.session).await?;
        if answers::open(&mut rest).is_none() {
            // A watched key has changed.
            self.pass(rest);
            return Ok(());
        }
        let published = self.publish_all(&part.done.messages).await;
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
            let counted = (has_run && record.name == "publish").then(|| published.get(request.get(1))).flatten();
            self.pass(counted.cloned().unwrap_or(answer));
        }
        Ok(())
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
