//! The coordinator's steps: accepting a client request, calling leaders and handling their responses.

use super::case::{Bug, Case};
use super::message::{Caller, Message, Response};
use super::operation::Operation;
use super::state::{CLIENTS_MAX, Coordinator, Phase, State};
use crate::PARTITIONS;

impl State {
    /// Starts a client's operation. A single-partition request needs no coordinator and completes in this step.
    pub(super) fn start(&mut self, case: &Case, client: usize) {
        self.after[client] = (0..CLIENTS_MAX)
            .filter(|other| self.coordinators[*other].phase == Phase::Done)
            .map(|other| 1 << other)
            .sum();

        let operation = case.operations[client];
        let caller = Caller(client as u8, 0);
        match operation {
            Operation::Add(partition) | Operation::Get(partition) => {
                let mut read = [0; PARTITIONS];
                read[partition] = self.partitions[partition].value;
                self.coordinators[client] = Coordinator { phase: Phase::Done, read, ..Coordinator::default() };
                if let Some(value) = operation.run(read)[partition] {
                    self.decided_writes[client][partition] += 1;
                    self.write(client as u8, partition, value);
                }
            }
            Operation::UnlatchedGet(partition) => {
                let is_free = self.partitions[partition].participant.is_free() || case.bug == Bug::UnlatchedPassesHolds;
                self.coordinators[client].phase = if is_free { Phase::Unlocked } else { Phase::Latching };
            }
            Operation::ReadTwice(..) => {
                self.call_all(client, Phase::Looking, operation.partitions(), |_| Message::Read(caller))
            }
            _ => self.call_all(client, Phase::Beginning, operation.partitions().take(1), |_| Message::Begin(caller)),
        }
    }

    fn call_all(
        &mut self,
        client: usize,
        phase: Phase,
        partitions: impl Iterator<Item = usize>,
        message: impl Fn(usize) -> Message,
    ) {
        self.coordinators[client].phase = phase;
        for partition in partitions {
            self.coordinators[client].missing |= 1 << partition;
            self.send(partition, message(partition));
        }
    }

    pub(super) fn end(&mut self, client: usize, phase: Phase) {
        let read = if phase == Phase::Done { self.coordinators[client].read } else { [0; PARTITIONS] };
        self.coordinators[client] = Coordinator { phase, read, ..Coordinator::default() };
    }

    /// Aborts the current attempt and retries, with the partition that rejected it as the new primary.
    fn begin_again(&mut self, case: &Case, client: usize, primary: usize) {
        let Coordinator { name, attempt, .. } = self.coordinators[client];
        if let Some(name) = name {
            for partition in case.operations[client].partitions() {
                self.send(partition, Message::Drop(name));
            }
        }
        if attempt + 1 == case.attempts {
            return self.end(client, Phase::Busy);
        }

        self.coordinators[client] = Coordinator { attempt: attempt + 1, ..Coordinator::default() };
        self.call_all(client, Phase::Beginning, [primary].into_iter(), |_| {
            Message::Begin(Caller(client as u8, attempt + 1))
        });
    }

    /// Returns whether a coordinator is still waiting for the response of `partition` to this message.
    pub(super) fn is_awaited(&self, partition: usize, message: Message) -> bool {
        let Some(Caller(client, attempt)) = message.caller() else { return false };
        let phase = match message {
            Message::Begin(_) => Phase::Beginning,
            Message::Prepare(..) => Phase::Holding,
            Message::Decide(..) => Phase::Deciding,
            Message::Read(_) => Phase::Looking,
            _ => Phase::Checking,
        };
        let coordinator = &self.coordinators[client as usize];
        coordinator.phase == phase && coordinator.attempt == attempt && coordinator.missing & 1 << partition != 0
    }

    /// Delivers the response of `partition` to the sender of `message`.
    pub(super) fn hear(&mut self, case: &Case, partition: usize, message: Message, response: Response) {
        if let (Message::Release(name, _), Response::Released) = (message, response) {
            return self.released(case, name, partition);
        }
        let Some(caller) = message.caller() else { return };
        if !self.is_awaited(partition, message) {
            return;
        }

        let client = caller.0 as usize;
        let operation = case.operations[caller.0 as usize];
        let coordinator = &mut self.coordinators[client];
        coordinator.missing &= !(1 << partition);

        match response {
            Response::Begun(name, value) => {
                coordinator.name = Some(name);
                coordinator.read[partition] = value;
                let holders = operation.partitions().filter(|other| *other != partition || operation.is_whole());
                self.call_all(client, Phase::Holding, holders, |_| Message::Prepare(caller, name));
            }
            Response::Found(value) => {
                coordinator.read[partition] = value;
                if coordinator.missing == 0 {
                    let name = coordinator.name.expect("the primary has responded");
                    let changes = operation.run(coordinator.read);
                    self.call_all(client, Phase::Deciding, [name.primary as usize].into_iter(), |_| {
                        Message::Decide(caller, name, changes)
                    });
                }
            }
            Response::Decided => {
                let name = coordinator.name.expect("the primary has responded");
                let changes = operation.run(coordinator.read);
                for other in operation.partitions().filter(|other| *other != partition && changes[*other].is_none()) {
                    self.send(other, Message::Drop(name));
                }
                self.end(client, Phase::Done);
            }
            Response::Looked(value, version) => {
                coordinator.read[partition] = value;
                coordinator.versions[partition] = version;
                if coordinator.missing == 0 {
                    let versions = std::mem::take(&mut coordinator.versions);
                    self.call_all(client, Phase::Checking, operation.partitions(), |other| {
                        Message::Validate(caller, versions[other])
                    });
                }
            }
            Response::Unchanged if coordinator.missing == 0 => self.end(client, Phase::Done),
            Response::Unchanged => {}
            Response::Unknown if coordinator.phase == Phase::Deciding => self.end(client, Phase::Unknown),
            _ => self.begin_again(case, client, partition),
        }
    }
}
