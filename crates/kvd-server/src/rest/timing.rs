//! Times a REST request other than a plain GET, from its complete head until the head of its response is ready.

use std::cell::Cell;
use std::net::SocketAddr;
use std::slice;
use std::time::Instant;

use http::StatusCode;
use kvd_rest::request::RequestHead;
use kvd_store::Access;
use kvd_types::Command;

use super::client::HttpClientState;
use crate::activity::{Finished, Recorder, RequestLabel, SeeKey};

/// A request that is being timed. Dropping it records the request, unless that has already happened.
pub(super) struct Timing<'a> {
    recorder: &'a Recorder,
    operation: RequestLabel,
    client: Option<SocketAddr>,
    /// `None` once the request has been recorded or discarded.
    started: Cell<Option<Instant>>,
}

/// A guard that records a request with the keys of its command when it is dropped.
pub(super) struct TimedCommand<'a>(&'a Timing<'a>, &'a Command<'a>);

impl<'a> Timing<'a> {
    pub(super) fn begin(recorder: &'a Recorder, head: &RequestHead<'_>, client: &HttpClientState) -> Timing<'a> {
        Timing::since(client.waiting_since.take().unwrap_or_else(Instant::now), recorder, head, client)
    }

    #[inline]
    pub(super) fn since(
        started: Instant,
        recorder: &'a Recorder,
        head: &RequestHead<'_>,
        client: &HttpClientState,
    ) -> Timing<'a> {
        let started = Cell::new(Some(started));
        Timing { recorder, operation: RequestLabel::of_route(head), client: client.info.address, started }
    }

    /// Excludes the time since `start`, during which the server waited for the client.
    pub(super) fn exclude_since(&self, start: Instant) {
        self.started.set(self.started.get().map(|started| started + start.elapsed()));
    }

    /// Counts the request without timing it, because the client determines its duration.
    pub(super) fn count_only(&self) {
        self.discard();
        self.recorder.count_untimed(self.operation);
    }

    /// Leaves the request unrecorded, because another member records it or because it only loads a file of the console.
    pub(super) fn discard(&self) {
        self.started.set(None);
    }

    pub(super) fn of_command(&'a self, command: &'a Command<'a>) -> TimedCommand<'a> {
        TimedCommand(self, command)
    }

    /// Counts an error response to a request for keys. A key that is not found is a miss, not an error.
    pub(super) fn count_status(&self, status: StatusCode) {
        if status.as_u16() >= 400 && status != StatusCode::NOT_FOUND && self.operation.is_workload() {
            self.recorder.count_http_error();
        }
    }

    #[inline]
    pub(super) fn finish(&self, command: Option<&Command<'_>>) {
        let Some(started) = self.started.take() else { return };
        let each_key = |_, see: SeeKey<'_>| {
            let commands = command.map_or(&[][..], slice::from_ref);
            Access::Commands(commands).each_key(&mut |database, key, _| see(database, key));
        };
        self.recorder.record(&Finished {
            operation: self.operation,
            count: 1,
            duration: started.elapsed(),
            client: self.client,
            keys: if command.is_some() { Some(&each_key) } else { None },
        });
    }
}

impl Drop for Timing<'_> {
    fn drop(&mut self) {
        self.finish(None);
    }
}

impl Drop for TimedCommand<'_> {
    fn drop(&mut self) {
        self.0.finish(Some(self.1));
    }
}
