//! The REST fast path for plain PUTs on a standalone server. It runs within the loop that serves plain GETs.

use std::slice;
use std::time::Instant;

use kvd_engine::Position;
use kvd_rest::plain_put::{self, PlainPut};
use kvd_rest::problem::Problem;
use kvd_rest::response::ResponseBuilder;
use kvd_store::{Receipt, Store};
use kvd_types::output::Output;
use kvd_types::{Command, Error, Key, Reply};

use super::client::HttpClientState;
use super::gets::FastPath;
use crate::activity::Finished;
use crate::net::timeouts::ConnectionTimer;

/// A PUT whose response is in the output.
struct Executed<'a> {
    /// The length of the request in bytes.
    length: usize,
    /// The position that the response must wait for.
    position: Position,
    key: Key<'a>,
    started: Instant,
    is_rejected: bool,
}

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
        let Executed { length, position, key, started, mut is_rejected } =
            self.execute_put(store, input, client, timer, output)?;
        if !store.is_visible(position)
            && let Err(error) = store.barrier(Receipt { position, ..store.receipt(self.worker.server.reads) }).await
        {
            output.truncate(start);
            self.reject_put(store, &error.into(), timer, output);
            is_rejected = true;
        }

        if is_rejected {
            self.worker.recorder.count_http_error();
        }
        self.worker.recorder.record(&Finished {
            operation: self.put,
            count: 1,
            duration: started.elapsed(),
            client: client.info.address,
            keys: Some(&|_, see| see(key.database(), key.as_bytes())),
        });
        Some(length)
    }

    /// Executes a plain PUT and writes its response.
    fn execute_put<'a>(
        &self,
        store: &Store,
        input: &'a [u8],
        client: &HttpClientState,
        timer: &ConnectionTimer,
        output: &mut Output,
    ) -> Option<Executed<'a>> {
        if store.confirms_reads() {
            return None;
        }

        let (PlainPut { set, length, .. }, principal) = self.worker.auth.read(|authenticator| {
            let put = plain_put::read(input, &authenticator.hosts)?;
            let principal = client.identify(authenticator, put.authorization, timer.now()).ok()?;
            Some((put, principal))
        })?;
        timer.set_authenticated();

        let command = Command::Set(set);
        self.worker.server.config.limits.check(&command).ok()?;
        if self.worker.server.contention.must_wait(slice::from_ref(&command)) {
            return None;
        }

        let started = Instant::now();
        let mut awaited = Position::NONE;
        let mut is_rejected = false;
        let mut must_wait = false;
        let executed = store.execute_each(&principal, slice::from_ref(&command), Position::NONE, |result, position| {
            awaited = position;
            is_rejected = result.is_err();
            match result {
                Ok(Reply::Set { revision, created }) => {
                    self.heads.see(store, timer.now(), |heads| heads.stored(revision, created, output));
                }
                Ok(_) => unreachable!("a set returns Reply::Set"),
                Err(Error::TooLong) => must_wait = true,
                Err(error) => {
                    self.reject_put(store, &ResponseBuilder::default().command_error(&command, error), timer, output)
                }
            }
        });

        let Command::Set(set) = command else { unreachable!("the command was built above") };
        executed.ok().filter(|()| !must_wait).map(|()| Executed {
            length,
            position: awaited,
            key: set.key,
            started,
            is_rejected,
        })
    }

    #[cold]
    fn reject_put(&self, store: &Store, problem: &Problem, timer: &ConnectionTimer, output: &mut Output) {
        self.heads.see(store, timer.now(), |heads| heads.rejected(problem, &self.worker.next_problem_id(), output));
    }
}
