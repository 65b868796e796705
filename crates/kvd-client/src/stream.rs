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
use crate::opening::{Opening, Openings};
use crate::progress::{IdleTimer, Progress, TrackedBody};
use crate::retry::{Attempts, Policy};
use crate::{Client, Error};

/// A stream that is silent for this long is considered lost. The server sends a keep-alive every 15 seconds.
const SILENCE_MAX: Duration = Duration::from_secs(30);

/// The index of the server that has accepted a request, and its response.
pub(crate) type Opened = (usize, Response<Incoming>);

/// The request that opens a stream.
pub(crate) trait Source: Clone + Send + 'static {
    /// Makes one attempt to open the stream, or to continue it.
    fn open(&mut self, client: &Client) -> impl Future<Output = Result<Opened, Error>> + Send;
}

/// A stream of events that outlives its connections.
pub(crate) struct EventStream<S> {
    client: Client,
    pub(crate) source: S,
    /// The index of the server of the last connection.
    at: usize,
    /// The first attempt to connect, if it was started early and its outcome has not been used yet.
    opening: Option<Opening<Result<(S, Opened), Error>>>,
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
        EventStream { client: client.clone(), source, at: 0, opening: None, connection: None, attempts: None }
    }

    /// Makes the first attempt to connect precede all later requests of the client.
    pub(crate) fn open_early(&mut self) {
        // The attempt must not wait for itself.
        let mut client = self.client.clone();
        client.openings = Openings::default();

        let mut source = self.source.clone();
        let attempt = async move {
            let opened = source.open(&client).await?;
            Ok((source, opened))
        };
        self.opening = Some(self.client.openings.add(attempt));
    }

    /// Runs the attempt of [`open_early`](Self::open_early) in the background.
    pub(crate) fn spawn_opening(&self) {
        if let Some(opening) = &self.opening {
            opening.spawn();
        }
    }

    /// Discards the early attempt if it has already failed and another could succeed, for example because the server has
    /// started since. Returns whether it was discarded.
    pub(crate) fn discard_failed_opening(&mut self) -> bool {
        let has_failed = |outcome: &Result<_, Error>| outcome.as_ref().is_err_and(is_transient);
        self.opening.take_if(|opening| opening.has_outcome(has_failed)).is_some()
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
        let (at, response) = self.open().await?;

        let progress = Progress::default();
        let events = SseStream::new(progress.track(response.into_body()));
        self.connection = Some(Connection { events, silence: progress.idle_timer(SILENCE_MAX) });
        self.at = at;
        self.attempts.get_or_insert_with(|| Attempts::new(Policy::LOST_STREAM));
        Ok(())
    }

    async fn open(&mut self) -> Result<Opened, Error> {
        let Some(opening) = &self.opening else { return self.source.open(&self.client).await };
        let outcome = opening.take().await;
        self.opening = None;

        let (source, opened) = outcome?;
        self.source = source;
        Ok(opened)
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
        if is_transient(&error) && attempts.schedule() {
            return Ok(());
        }

        *attempts = Attempts::new(Policy::LOST_STREAM);
        Err(error)
    }
}

fn is_transient(error: &Error) -> bool {
    error.is_retryable() || is_gateway_error(error)
}

/// Returns whether a reverse proxy reports that it cannot reach the server.
fn is_gateway_error(error: &Error) -> bool {
    let Error::Refused { status, problem: None, .. } = error else { return false };
    [StatusCode::BAD_GATEWAY, StatusCode::SERVICE_UNAVAILABLE, StatusCode::GATEWAY_TIMEOUT].contains(status)
}
