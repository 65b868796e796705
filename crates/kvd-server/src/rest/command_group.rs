//! Executes consecutive small requests together, if each stands for one command that can start at once. Their writes share a
//! commit pass and a barrier, and a request that does not wait needs no future.
//!
//! The requests take the same steps as in `dispatch` and `keys`. A request that fails a step before its execution is not added
//! to the group, so `dispatch` reports its error.

use std::rc::Rc;
use std::slice;
use std::time::Instant;

use bytes::Bytes;
use kvd_cluster::Leader;
use kvd_rest::headers::Header;
use kvd_rest::reads::Reads;
use kvd_rest::request::{self, Request, RequestKind};
use kvd_rest::response::ResponseBuilder;
use kvd_rest::small_request::{self, Parsed, SmallRequest};
use kvd_store::blocking::LONG_WORK_BYTES;
use kvd_store::{Admission, CommandRef, Context, Executed, Principal, Receipt, StoreError, sizes};
use kvd_types::output::Output;
use kvd_types::{Command, Error, Reply, Revision};

use super::increment::increment_member;
use super::keys::{self, Answer};
use super::timing::Timing;
use super::turn::Turn;
use super::{body, dispatch};

/// Consecutive requests of one client.
pub(super) struct CommandGroup<'a> {
    turn: &'a Turn<'a>,
    principal: Rc<Principal>,
    first: &'a SmallRequest<'a>,
    /// The requests after the first one.
    pipelined: Vec<SmallRequest<'a>>,
    commands: Vec<Command<'a>>,
    /// The response to each request that has been executed.
    responses: Vec<PendingResponse>,
    receipt: Receipt,
    started: Instant,
    _admission: Option<Admission<'a>>,
}

struct PendingResponse {
    builder: ResponseBuilder,
    stage: Stage,
}

/// The result of offering a request to a group.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Addition {
    /// The request has been added, and others may follow it.
    Added,
    /// The request has been added, and must be the last one.
    AddedLast,
    /// `dispatch` must serve the request.
    Declined,
}

enum Stage {
    Empty,
    Executed(Result<Reply, Error>),
    Encoded(Answer),
}

impl<'a> CommandGroup<'a> {
    /// Returns an empty group, unless it is already clear that `first` cannot be added.
    #[inline(always)]
    pub(super) fn begin(turn: &'a Turn<'a>, first: &'a SmallRequest<'a>) -> Option<CommandGroup<'a>> {
        let store = turn.store;
        if !store.has_keys() || !is_candidate(first) {
            return None;
        }
        let admission = match store.member() {
            Some(member) if !first.head.method.is_safe() => Some(member.try_admit()?),
            _ => None,
        };
        if store
            .member()
            .is_some_and(|member| member.leader() != Leader::Local || member.leads_after(turn.client.info.term))
        {
            return None;
        }

        Some(CommandGroup {
            turn,
            principal: turn.service.try_identify(&first.head, turn.client)?,
            first,
            pipelined: Vec::new(),
            commands: Vec::with_capacity(1),
            responses: Vec::with_capacity(1),
            receipt: store.receipt(Reads::Linearizable),
            started: Instant::now(),
            _admission: admission,
        })
    }

    /// Executes the first request, which is at the start of `input`, and as many of the following ones as possible. Returns
    /// whether any has been executed.
    #[inline]
    pub(super) fn execute(&mut self, input: &'a [u8]) -> bool {
        let addition = self.add(self.first);
        if addition == Addition::Declined {
            return false;
        }

        self.receipt.reads = self.responses[0].builder.reads(self.turn.service.server.reads);
        if addition == Addition::Added && self.first.is_followed {
            self.add_pipelined(&input[self.first.length..]);
        }

        // The engine would give consecutive operations on one collection the same revision, and so the same entity tag.
        let mut count = 0;
        for commands in self.commands.split_inclusive(|command| matches!(command, Command::Operation(_))) {
            let end = count + commands.len();
            let executed =
                self.turn.store.execute_each(&self.principal, commands, self.receipt.position, |result, position| {
                    // A postponed command has had no effect, and the later ones do not run.
                    if !result.as_ref().is_err_and(Error::is_postponed) {
                        self.receipt.position = self.receipt.position.and(position);
                        self.responses[count].stage = Stage::Executed(result);
                        count += 1;
                    }
                });
            if executed.is_err() || count < end {
                self.responses.truncate(count);
                break;
            }
        }
        count > 0
    }

    fn add_pipelined(&mut self, mut input: &'a [u8]) {
        let Turn { service, client, .. } = self.turn;

        // A group has one identity, but a proxy may send the requests of several clients on one connection.
        while let Parsed::Complete(request) = small_request::parse(input)
            && is_candidate(&request)
            && service
                .try_identify(&request.head, client)
                .is_some_and(|principal| Rc::ptr_eq(&principal, &self.principal))
        {
            let addition = self.add(&request);
            if addition == Addition::Declined {
                break;
            }

            input = &input[request.length..];
            self.pipelined.push(request);
            if addition == Addition::AddedLast {
                break;
            }
        }
    }

    /// Adds the command of a request, if it can start now.
    fn add(&mut self, request: &SmallRequest<'a>) -> Addition {
        let Turn { service, store, .. } = self.turn;
        let server = &service.server;
        let limits = &server.config.limits;

        let Ok(Request { operation, response_builder: mut builder, has_unused_body: false, .. }) =
            request::parse_for(&request.head, limits, false)
        else {
            return Addition::Declined;
        };
        if let Some(limit) = operation.body_limit()
            && body::check_length(request.body.len() as u64, limit, server).is_err()
        {
            return Addition::Declined;
        }

        let returns_a_number = builder.is_increment() || matches!(operation, RequestKind::ChangeMembers(_));
        let command = match operation {
            RequestKind::Run(Command::List(_) | Command::ListSorted(_)) => return Addition::Declined,
            RequestKind::Run(command) => command,
            RequestKind::Put(put) => put.command(Bytes::copy_from_slice(request.body)),
            RequestKind::Batch(batch) => match batch.command_with(request.body, None, &mut builder, increment_member) {
                Ok(command) => command,
                Err(_) => return Addition::Declined,
            },
            RequestKind::ChangeMembers(change) if !change.may_be_long() => {
                match change.command(request.body, increment_member) {
                    Ok(command) => command,
                    Err(_) => return Addition::Declined,
                }
            }
            _ => return Addition::Declined,
        };

        // These reads must wait until the earlier writes are visible.
        if matches!(command, Command::GetAt { .. } | Command::MultiGet { .. }) && !self.commands.is_empty() {
            return Addition::Declined;
        }

        if !store.can_start(&self.principal, limits, builder.reads(server.reads), &command)
            || server.contention.must_wait(slice::from_ref(&command))
        {
            return Addition::Declined;
        }

        // Only the last result may be large, because a read may have to wait for memory and run again.
        let has_small_result = returns_a_number
            || matches!(
                command,
                Command::Set(_) | Command::Delete(_) | Command::MultiSet { .. } | Command::MultiDelete { .. }
            );
        self.commands.push(command);
        self.responses.push(PendingResponse { builder, stage: Stage::Empty });
        if has_small_result && !request.framing.is_last { Addition::Added } else { Addition::AddedLast }
    }

    fn last_result_bytes(&self) -> usize {
        match self.responses.last() {
            Some(PendingResponse { builder, stage: Stage::Executed(result) }) => keys::result_bytes(result, builder),
            _ => 0,
        }
    }

    /// Returns whether [`CommandGroup::wait`] must be called before the responses are written.
    #[inline]
    pub(super) fn must_wait(&self) -> bool {
        let store = self.turn.store;
        store.confirms_reads() || !store.is_reached(self.receipt.position) || !keys::is_brief(self.last_result_bytes())
    }

    /// Waits until the responses may be sent, and encodes a large one.
    pub(super) async fn wait(&mut self, output: &Output) {
        let result_bytes = self.last_result_bytes();
        let length = self.first.length + self.pipelined.iter().map(|request| request.length).sum::<usize>();
        let held_bytes = sizes::parsed_body_bytes(length, 1);

        let charge = self.turn.charge(output, held_bytes + result_bytes.min(LONG_WORK_BYTES));
        let passed = self.turn.store.barrier(self.receipt).await;
        drop(charge);
        self._admission = None;

        match passed {
            Ok(()) if keys::is_brief(result_bytes) => {}
            Ok(()) => {
                let _charge = self.turn.charge(output, held_bytes);
                Box::pin(self.encode_last()).await;
            }
            // Nothing was written, so `dispatch` can pass the requests to the next leader.
            Err(StoreError::NoLeader) => {
                self.turn.client.waiting_since.set(Some(self.started));
                self.responses.clear();
            }
            Err(error) => {
                for response in &mut self.responses {
                    response.stage = Stage::Encoded(Err(error.clone().into()));
                }
            }
        }
    }

    /// Encodes the last result within the clients' budget.
    async fn encode_last(&mut self) {
        let Turn { service, store, client, .. } = self.turn;
        let last = self.responses.len() - 1;
        let command = CommandRef::Brief(&self.commands[last]);
        let PendingResponse { builder, stage } = &mut self.responses[last];
        let cx = Context { reads: self.receipt.reads, ..Context::new(&self.principal, &service.server.config.limits) };

        // The result has passed the barrier already.
        let receipt = store.receipt(Reads::Local(Revision(0)));
        let account = &client.timer.account;
        let attempt = async || match std::mem::replace(stage, Stage::Empty) {
            Stage::Executed(result) => {
                keys::respond(store, command, Executed { result, receipt, partitions: None }, builder).await
            }
            _ => keys::execute(store, &cx, command, builder).await,
        };

        *stage = Stage::Encoded(match account.bounded(attempt).await {
            Ok((answer, _claims)) => answer.map(|response| response.map(|body| account.track(body))),
            Err(no_room) => Err(no_room.into()),
        });

        // `dispatch` passes a read to the next leader.
        if matches!(stage, Stage::Encoded(Err(problem)) if problem.is_no_leader()) {
            self.responses.pop();
        }
    }

    /// Writes the responses, and returns the length of their requests.
    pub(super) fn respond(&mut self, output: &mut Output) -> usize {
        let Turn { service, store, client, .. } = *self.turn;
        let mut length = 0;

        for (index, PendingResponse { builder, stage }) in self.responses.iter_mut().enumerate() {
            let request = index.checked_sub(1).map_or(self.first, |index| &self.pipelined[index]);
            let command = &self.commands[index];
            let answer = match std::mem::replace(stage, Stage::Empty) {
                Stage::Executed(Ok(reply)) => {
                    builder.respond(keys::store_context(store, command, Some(&reply)), command, reply)
                }
                Stage::Executed(Err(error)) => Err(builder.command_error(command, error)),
                Stage::Encoded(answer) => answer,
                Stage::Empty => unreachable!("the requests that were not executed have been removed"),
            };

            let timing = Timing::since(self.started, &service.worker.recorder, &request.head, client);
            let mut response =
                answer.unwrap_or_else(|problem| dispatch::error_response(service, &request.head, client, problem));
            dispatch::finish(&request.head, &timing, &mut response);
            timing.finish(Some(command));

            self.turn.write(request, response, output);
            length += request.length;
        }
        length
    }
}

#[inline]
fn is_candidate(request: &SmallRequest<'_>) -> bool {
    request.head.is_command() && !request.head.headers.contains_any(&[Header::KvdTx, Header::KvdWriter])
}
