//! Receives the messages of channels as server-sent events, and subscribes again after a lost connection.

use std::time::Duration;

use futures_util::StreamExt as _;
use http::Method;
use hyper::body::Incoming;
use kvd_rest::redis::{Delivery, Subscription};
use sse_stream::SseStream;

use crate::progress::{Progress, TrackedBody};
use crate::retry::{Attempts, Policy};
use crate::transport::Outgoing;
use crate::{Client, Error, request};

/// A stream that is silent for this long is considered lost. The server sends an event every 15 seconds.
const SILENCE_MAX: Duration = Duration::from_secs(45);

/// A subscription to channels or patterns. It connects when [`next`](Subscriber::next) is first called.
pub struct Subscriber {
    client: Client,
    request: Subscription,
    /// The index of the server, and its stream.
    stream: Option<(usize, SseStream<TrackedBody<Incoming>>)>,
    progress: Progress,
    /// The remaining attempts to reconnect, or `None` before the first connection.
    attempts: Option<Attempts>,
}

impl Client {
    /// Subscribes to up to 100 channels. To publish a message, run `PUBLISH` with [`redis`](Client::redis).
    pub fn subscribe<N: AsRef<[u8]>>(&self, channels: &[N]) -> Subscriber {
        self.subscriber(channels, false)
    }

    /// Subscribes to all channels that match one of up to 100 glob patterns.
    pub fn subscribe_to_patterns<N: AsRef<[u8]>>(&self, patterns: &[N]) -> Subscriber {
        self.subscriber(patterns, true)
    }

    fn subscriber<N: AsRef<[u8]>>(&self, names: &[N], is_pattern: bool) -> Subscriber {
        let names = names.iter().map(|name| name.as_ref().to_vec()).collect();
        let request = Subscription { names, is_pattern, is_base64: true };
        Subscriber { client: self.clone(), request, stream: None, progress: Progress::default(), attempts: None }
    }
}

impl Subscriber {
    /// Waits for the next event.
    ///
    /// Every connection starts with [`Delivery::Subscribed`] for each name. Messages are not stored, so if a name is confirmed
    /// again, the messages that were published in between **are lost**.
    ///
    /// # Errors
    /// Fails if the first connection fails, if the token may not subscribe, or if reconnecting fails for about a minute.
    pub async fn next(&mut self) -> Result<Delivery, Error> {
        loop {
            let Some((at, stream)) = &mut self.stream else {
                self.connect().await?;
                continue;
            };

            let reason = match self.progress.unless_idle(SILENCE_MAX, stream.next()).await {
                Some(Some(Ok(event))) => {
                    self.attempts = Some(Attempts::new(Policy::LOST_STREAM));
                    match Delivery::decode(event.data.as_deref().unwrap_or_default()) {
                        Ok(Some(delivery)) => return Ok(delivery),
                        Ok(None) => continue,
                        Err(error) => return Err(self.client.not_understood(*at, error.to_string())),
                    }
                }
                Some(Some(Err(error))) => error.to_string(),
                Some(None) => "the server closed the stream".to_owned(),
                None => "the server does not respond".to_owned(),
            };

            let lost = self.client.lost(*at, reason);
            self.stream = None;
            self.wait_before_another(lost).await?;
        }
    }

    /// Makes one attempt to connect, and waits if another attempt should follow.
    async fn connect(&mut self) -> Result<(), Error> {
        let uri = self.request.uri().map_err(|_| Error::BadUrl {
            url: "a subscription".to_owned(),
            reason: "the names are too long for one URL",
        })?;

        // Subscribing changes nothing, so the request is safe to resend.
        match self.client.open(Outgoing { request: request::bodiless(Method::POST, uri), is_write: false }).await {
            Ok((at, response)) => {
                self.stream = Some((at, SseStream::new(self.progress.track(response.into_body()))));
                Ok(())
            }
            Err(error) if error.is_retryable() => self.wait_before_another(error).await,
            Err(error) => Err(error),
        }
    }

    /// Waits before the next attempt, or returns `error` if none is left.
    async fn wait_before_another(&mut self, error: Error) -> Result<(), Error> {
        let Some(attempts) = &mut self.attempts else { return Err(error) };
        if attempts.again().await { Ok(()) } else { Err(error) }
    }
}

impl std::fmt::Debug for Subscriber {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Subscriber").field("request", &self.request).finish_non_exhaustive()
    }
}
