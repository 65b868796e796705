//! Receives the messages of channels as server-sent events, and subscribes again after a lost connection.

use http::Method;
use kvd_rest::redis::{Delivery, Subscription};

use crate::exchange::Outgoing;
use crate::stream::{EventStream, Opened, Source};
use crate::{Client, Error, request};

/// A subscription to channels or patterns. It connects in the background, and later requests of its client wait for that.
/// The first event confirms that it receives the messages of other clients too.
pub struct Subscriber(EventStream<Subscription>);

impl Client {
    /// Subscribes to up to 100 channels. To publish a message, run `PUBLISH` with [`redis`](Client::redis).
    pub fn subscribe<N: AsRef<[u8]>>(&self, channels: &[N]) -> Subscriber {
        self.subscriber(channels, false).spawned()
    }

    /// Subscribes to all channels that match one of up to 100 glob patterns.
    pub fn subscribe_to_patterns<N: AsRef<[u8]>>(&self, patterns: &[N]) -> Subscriber {
        self.subscriber(patterns, true).spawned()
    }

    pub(crate) fn subscriber<N: AsRef<[u8]>>(&self, names: &[N], is_pattern: bool) -> Subscriber {
        let names = names.iter().map(|name| name.as_ref().to_vec()).collect();
        let request = Subscription { names, is_pattern, is_base64: true };

        let mut stream = EventStream::new(self, request);
        stream.open_early();
        Subscriber(stream)
    }
}

impl Subscriber {
    fn spawned(self) -> Subscriber {
        self.0.spawn_opening();
        self
    }

    /// Waits for the next event.
    ///
    /// Every connection starts with [`Delivery::Subscribed`] for each name. Messages are not stored, so if a name is confirmed
    /// again, the messages that were published in between **are lost**.
    ///
    /// # Errors
    /// Fails if the first connection fails, if the token may not subscribe, or if [reconnecting](crate#streams) fails.
    pub async fn next(&mut self) -> Result<Delivery, Error> {
        self.0.discard_failed_opening();
        loop {
            let data = self.0.next().await?.data.unwrap_or_default();
            if let Some(delivery) = Delivery::decode(&data).map_err(|error| self.0.not_understood(&error))? {
                return Ok(delivery);
            }
        }
    }
}

impl Source for Subscription {
    async fn open(&mut self, client: &Client) -> Result<Opened, Error> {
        let uri = self.uri().map_err(|_| Error::BadUrl {
            url: "a subscription".to_owned(),
            reason: "the names are too long for one URL",
        })?;

        // Subscribing changes nothing, so the request is safe to resend.
        client.open(Outgoing { request: request::bodiless(Method::POST, uri), is_write: false }).await
    }
}

impl std::fmt::Debug for Subscriber {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Subscriber").field("request", &self.0.source).finish_non_exhaustive()
    }
}
