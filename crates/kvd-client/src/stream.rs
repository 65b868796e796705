//! Reads server-sent events, and reconnects when a stream breaks or falls silent. Watches, streams of changes and subscriptions
//! differ only in their [`Source`].
//!
//! The timers are stored in the stream instead of its futures, so they keep running if the caller cancels a call.

use std::time::Duration;

use futures_util::StreamExt as _;
use http::{Response, StatusCode};
use hyper::body::Incoming;
use sse_stream::{Sse, SseStream};

use crate::error::Cause;
use crate::progress::{IdleTimer, Progress, TrackedBody};
use crate::retry::{Attempts, Policy};
use crate::{Client, Error};

/// A stream that is silent for this long is considered lost. The server sends a keep-alive every 15 seconds.
const SILENCE_MAX: Duration = Duration::from_secs(30);

/// The index of the server that has accepted a request, and its response.
pub(crate) type Opened = (usize, Response<Incoming>);

/// The request that opens a stream.
pub(crate) trait Source {
    /// Makes one attempt to open the stream, or to continue it.
    async fn open(&mut self, client: &Client) -> Result<Opened, Error>;
}

/// A stream of events that outlives its connections.
pub(crate) struct EventStream<S> {
    client: Client,
    pub(crate) source: S,
    /// The index of the server of the last connection.
    at: usize,
    connection: Option<Connection>,
    /// The attempts to reconnect since the last event. `None` before the first connection, which is not retried.
    attempts: Option<Attempts>,
}

struct Connection {
    events: SseStream<TrackedBody<Incoming>>,
    silence: IdleTimer,
}

impl<S: Source> EventStream<S> {
    pub(crate) fn new(client: &Client, source: S) -> Self {
        EventStream { client: client.clone(), source, at: 0, connection: None, attempts: None }
    }

    /// Waits for the next event. This method is cancel safe, and the call after an error tries to connect again.
    pub(crate) async fn next(&mut self) -> Result<Sse, Error> {
        loop {
            let Some(Connection { events, silence }) = &mut self.connection else {
                self.connect().await.or_else(|error| self.retry(error))?;
                continue;
            };

            let reason = match silence.unless_idle(events.next()).await {
                Some(Some(Ok(event))) => {
                    self.attempts = Some(Attempts::new(Policy::LOST_STREAM));
                    return Ok(event);
                }
                Some(Some(Err(error))) => error.to_string(),
                Some(None) => "the server closed the stream".to_owned(),
                None => "the server sent no keep-alive".to_owned(),
            };

            let lost = self.lose(reason);
            self.retry(lost)?;
        }
    }

    /// Makes one attempt to connect, as soon as the backoff allows it.
    pub(crate) async fn connect(&mut self) -> Result<(), Error> {
        if let Some(attempts) = &self.attempts {
            attempts.wait().await;
        }
        let (at, response) = self.source.open(&self.client).await?;

        let progress = Progress::default();
        let events = SseStream::new(progress.track(response.into_body()));
        self.connection = Some(Connection { events, silence: progress.idle_timer(SILENCE_MAX) });
        self.at = at;
        self.attempts.get_or_insert_with(|| Attempts::new(Policy::LOST_STREAM));
        Ok(())
    }

    /// Closes the connection. The next call reconnects without a delay.
    pub(crate) fn disconnect(&mut self) {
        self.connection = None;
    }

    /// Closes the connection, directs the next request to another server, and returns the error for a broken stream.
    pub(crate) fn lose(&mut self, reason: impl Into<Cause>) -> Error {
        self.disconnect();
        self.client.lost(self.at, reason)
    }

    /// Returns the error for an event that cannot be decoded.
    pub(crate) fn not_understood(&self, error: &dyn std::error::Error) -> Error {
        self.client.not_understood(self.at, error.to_string())
    }

    /// Schedules another attempt to connect, or returns `error` if it is permanent or no attempts are left.
    fn retry(&mut self, error: Error) -> Result<(), Error> {
        let Some(attempts) = &mut self.attempts else { return Err(error) };
        if (error.is_retryable() || is_gateway_error(&error)) && attempts.schedule() {
            return Ok(());
        }

        *attempts = Attempts::new(Policy::LOST_STREAM);
        Err(error)
    }
}

/// Returns whether a reverse proxy reports that it cannot reach the server.
fn is_gateway_error(error: &Error) -> bool {
    let Error::Refused { status, problem: None, .. } = error else { return false };
    [StatusCode::BAD_GATEWAY, StatusCode::SERVICE_UNAVAILABLE, StatusCode::GATEWAY_TIMEOUT].contains(status)
}
