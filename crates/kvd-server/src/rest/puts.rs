//! The REST fast path for plain PUTs on a standalone server. It runs within the loop that serves plain GETs.

use std::slice;

use kvd_engine::Position;
use kvd_store::{Allowance, Receipt, Store};
use kvd_types::{Command, Reply};
use kvd_wire::output::Output;
use kvd_wire::rest::plain_put::{self, PlainPut};
use kvd_wire::rest::problem::Problem;
use kvd_wire::rest::response::ResponseBuilder;

use super::client::HttpClientState;
use super::gets::FastPath;
use crate::net::timeouts::ConnectionTimer;

impl FastPath {
    /// Serves the request at the start of `input` if it is a plain PUT, and returns its length. Returns `None` if the request
    /// must take the normal path, which also reports a failed authentication or authorization.
    pub(super) async fn answer_put(
        &self,
        store: &Store,
        input: &[u8],
        client: &HttpClientState,
        timer: &ConnectionTimer,
        output: &mut Output,
    ) -> Option<usize> {
        let start = output.len();
        let (length, position) = self.execute_put(store, input, client, timer, output)?;
        if !store.is_visible(position)
            && let Err(error) = store.barrier(Receipt { position, ..store.receipt(self.worker.server.reads) }).await
        {
            output.truncate(start);
            self.reject_put(store, &error.into(), timer, output);
        }
        Some(length)
    }

    /// Executes a plain PUT and writes its response. Returns its length and the position that the response must wait for.
    fn execute_put(
        &self,
        store: &Store,
        input: &[u8],
        client: &HttpClientState,
        timer: &ConnectionTimer,
        output: &mut Output,
    ) -> Option<(usize, Position)> {
        if store.confirms_reads() {
            return None;
        }
        let (PlainPut { set, length, .. }, principal) = self.worker.auth.read(|authenticator| {
            let put = plain_put::read(input, &authenticator.hosts)?;
            let principal = client.identify(authenticator, put.authorization, timer.now()).ok()?;
            Some((put, principal))
        })?;
        timer.set_authenticated();
        // The body is held only while the command runs, so it is the only one in the space set aside for small bodies. Without
        // such space, it must fit in the shared budget.
        let (inbound, bytes) = (&self.worker.server.inbound, set.value.len());
        if inbound.allow(&Allowance::default(), bytes as u64).is_none() && !inbound.reserve().grow(bytes) {
            return None;
        }
        let command = Command::Set(set);
        self.worker.server.config.limits.check(&command).ok()?;
        let mut awaited = Position::NONE;
        let executed = store.execute_each(&principal, slice::from_ref(&command), Position::NONE, |result, position| {
            awaited = position;
            match result {
                Ok(Reply::Set { revision, created }) => {
                    self.heads.see(store, timer.now(), |heads| heads.stored(revision, created, output));
                }
                Ok(_) => unreachable!("a set returns Reply::Set"),
                Err(error) => {
                    self.reject_put(store, &ResponseBuilder::default().command_error(&command, error), timer, output)
                }
            }
        });
        executed.ok().map(|()| (length, awaited))
    }

    #[cold]
    fn reject_put(&self, store: &Store, problem: &Problem, timer: &ConnectionTimer, output: &mut Output) {
        self.heads.see(store, timer.now(), |heads| heads.rejected(problem, &self.worker.next_problem_id(), output));
    }
}
