//! Enumerates every step that can follow a state, including faults.

use super::case::{Bug, Case, Fault};
use super::message::{Message, Response};
use super::operation::Operation;
use super::sorted::take;
use super::state::{Phase, State};
use super::trace::Step;

pub(super) struct Next {
    pub(super) step: Step,
    /// Whether the step needs no fault. A run cannot end while such a step is enabled.
    pub(super) is_owed: bool,
    /// Whether the network loses the step's response.
    pub(super) loses_response: bool,
    pub(super) state: State,
}

/// Collects the steps that can follow one state.
struct Steps<'from> {
    case: &'from Case,
    from: &'from State,
    /// The steps collected so far. Traces rely on their order being deterministic.
    all: Vec<Next>,
}

impl Steps<'_> {
    fn owed(&mut self, step: Step, change: impl FnOnce(&mut State)) {
        let mut state = self.from.clone();
        change(&mut state);
        self.add(step, true, state);
    }

    fn fault(&mut self, fault: Fault, step: Step, change: impl FnOnce(&mut State)) {
        if self.from.may(fault) {
            let mut state = self.from.clone();
            state.spend(fault);
            change(&mut state);
            self.add(step, false, state);
        }
    }

    /// Adds a step whose response is delivered, and a variant in which the response is lost.
    fn add(&mut self, step: Step, is_owed: bool, mut state: State) {
        state.disturb_reads(self.case, self.from);
        if let Some((partition, message, response)) = state.responses.pop() {
            if state.may(Fault::Loss) {
                let mut state = state.clone();
                state.spend(Fault::Loss);
                state.hear(self.case, partition as usize, message, Response::Unknown);
                state.tidy();
                self.all.push(Next { step, is_owed: false, loses_response: true, state });
            }
            state.hear(self.case, partition as usize, message, response);
        }
        state.tidy();
        self.all.push(Next { step, is_owed, loses_response: false, state });
    }

    fn of_clients(&mut self) {
        let case = self.case;
        let now = self.from;
        for (client, operation) in case.operations.iter().enumerate() {
            let must_wait = match *operation {
                Operation::Add(partition) | Operation::Get(partition) => {
                    !now.partitions[partition].participant.is_free()
                }
                _ => false,
            };

            if let Operation::UnlatchedGet(partition) = *operation
                && now.can_read(client, partition)
            {
                self.owed(Step::ClientReads(client), |state| state.read(client, partition));
            }

            match now.coordinators[client].phase {
                Phase::Unasked if !must_wait => self.owed(Step::ClientAsks(client), |state| state.start(case, client)),
                Phase::Beginning | Phase::Holding | Phase::Deciding => {
                    self.fault(Fault::Death, Step::CoordinatorDies(client), |state| state.end(client, Phase::Unknown));
                    // A crashing coordinator may not have sent all its messages yet.
                    for (at, (_, message)) in
                        now.network.iter().enumerate().filter(|(_, (to, sent))| now.is_awaited(*to as usize, *sent))
                    {
                        if message.caller().is_some_and(|caller| caller.0 as usize == client) {
                            self.fault(Fault::Death, Step::CoordinatorDies(client), |state| {
                                state.network.remove(at);
                                state.end(client, Phase::Unknown);
                            });
                        }
                    }
                }
                _ => {}
            }
        }
    }

    fn of_network(&mut self) {
        let case = self.case;
        let now = self.from;
        for (at, &(to, message)) in now.network.iter().enumerate() {
            let partition = to as usize;
            let mut taken = now.clone();
            if taken.receive(case, partition, message) {
                if now.may(Fault::Twice) && message.is_repeatable(case) {
                    let mut copy = taken.clone();
                    copy.spend(Fault::Twice);
                    self.add(Step::LeaderTakesCopy(partition, message), false, copy);
                }
                taken.network.remove(at);
                self.add(Step::LeaderTakes(partition, message), true, taken);
            }

            self.fault(Fault::Loss, Step::NetworkLoses(partition, message), |state| {
                state.network.remove(at);
                state.hear(case, partition, message, Response::Unknown);
            });
            if now.is_awaited(partition, message) {
                self.fault(Fault::Loss, Step::CoordinatorStopsWaiting(partition, message), |state| {
                    state.hear(case, partition, message, Response::Unknown)
                });
            }

            for index in (0..now.deposed.len()).filter(|index| now.deposed[*index].0 == to) {
                self.fault(Fault::Deposed, Step::DeposedTakes(partition, message), |state| {
                    state.network.remove(at);
                    state.receive_deposed(case, index, message);
                });
            }
        }
    }

    fn of_leader(&mut self, partition: usize) {
        let case = self.case;
        let now = self.from;
        let participant = &now.partitions[partition].participant;
        for &commit in &participant.commits {
            self.owed(Step::StoreCommits(partition, commit), |state| state.commit(case, partition, commit));
            self.fault(Fault::Refusal, Step::StoreRefuses(partition, commit), |state| state.refuse(partition, commit));
        }

        for record in &participant.erased {
            self.owed(Step::LeaderErases(partition, *record), |state| {
                take(&mut state.partitions[partition].participant.erased, record);
                take(&mut state.partitions[partition].records, record);
            });
        }

        for &name in &participant.attempts {
            let end = |state: &mut State| state.partitions[partition].participant.drop_attempt(name);
            let is_renewed = now.coordinators[name.operation as usize].name == Some(name);
            if is_renewed {
                self.fault(Fault::Lease, Step::LeaseEnds(name), end)
            } else {
                self.owed(Step::LeaseEnds(name), end)
            }
        }

        for (to, release) in participant.releases() {
            if !now.network.contains(&(to as u8, release)) && !now.partitions[to].participant.commits.contains(&release)
            {
                self.owed(Step::LeaderSends(to, release), |state| state.send(to, release));
            }
        }

        // Each logged lock queries its primary partition for the transaction's status.
        for name in participant.locks.iter().filter(|lock| lock.is_logged).map(|lock| lock.name) {
            let drop = Message::Drop(name);
            if now.network.contains(&(partition as u8, drop)) || case.bug == Bug::NobodyAsks {
                continue;
            }
            if !now.partitions[name.primary as usize].participant.needs(name, partition, case) {
                self.owed(Step::PrimarySaysDrop(partition, name), |state| state.send(partition, drop));
            }
            let mut deposed_primaries = now.deposed.iter().filter(|(of, _)| *of == name.primary);
            if case.bug == Bug::DeposedSaysDrop
                && deposed_primaries.any(|(_, old)| !old.participant.needs(name, partition, case))
            {
                self.fault(Fault::Deposed, Step::DeposedSends(partition, drop), |state| state.send(partition, drop));
            }
        }

        for surviving in 0..1 << participant.commits.len() {
            self.fault(Fault::Leader, Step::LeaderChanges { partition, surviving }, |state| {
                state.change_leader(case, partition, surviving)
            });
        }
    }
}

pub(super) fn next(case: &Case, from: &State) -> Vec<Next> {
    let mut steps = Steps { case, from, all: Vec::with_capacity(16) };
    steps.of_clients();
    steps.of_network();

    let used =
        case.operations.iter().flat_map(|operation| operation.partitions()).max().expect("a case has operations");
    for partition in 0..=used {
        steps.of_leader(partition);
    }
    for (to, release) in from.deposed.iter().flat_map(|(_, old)| old.participant.releases()) {
        steps.fault(Fault::Deposed, Step::DeposedSends(to, release), |state| state.send(to, release));
    }
    steps.all
}
