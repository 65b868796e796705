//! The blocking methods for watches and subscriptions. Their iterators never end. After an error, the next call tries to
//! resume the stream.

use super::Client;
use crate::{Delivery, Error, Subscriber, Watch, WatchOptions, Watched};

impl Client {
    /// See [`crate::Client::resuming_exactly`].
    #[must_use]
    pub fn resuming_exactly(&self) -> Client {
        Client { client: self.client.resuming_exactly(), ..self.clone() }
    }

    /// Returns an endless iterator over the changes after this call. It is like [`open_watch`](Client::open_watch), but
    /// leaves errors to the iterator. After an error, the next call tries to resume the watch.
    pub fn watch(&self, options: WatchOptions) -> impl Iterator<Item = Result<Watched, Error>> {
        self.events(Watch::early(&self.client, options), Watch::next)
    }

    /// See [`crate::Client::open_watch`]. The iterator never ends.
    pub fn open_watch(
        &self,
        options: WatchOptions,
    ) -> Result<impl Iterator<Item = Result<Watched, Error>> + use<>, Error> {
        let watch = self.read(self.client.open_watch(options))?;
        Ok(self.events(watch, Watch::next))
    }

    /// See [`crate::Client::watch_with_initial`]. The iterator never ends.
    pub fn watch_with_initial<P: AsRef<[u8]>>(
        &self,
        prefix: P,
    ) -> Result<impl Iterator<Item = Result<Watched, Error>> + use<P>, Error> {
        let watch = self.read(self.client.watch_with_initial(prefix))?;
        Ok(self.events(watch, Watch::next))
    }

    /// Connects, and returns an endless iterator. See [`crate::Client::subscribe`] and [`Subscriber::next`].
    pub fn subscribe<N: AsRef<[u8]>>(&self, channels: &[N]) -> impl Iterator<Item = Result<Delivery, Error>> + use<N> {
        self.events(self.client.subscriber(channels, false), Subscriber::next)
    }

    /// Connects, and returns an endless iterator. See [`crate::Client::subscribe_to_patterns`] and [`Subscriber::next`].
    pub fn subscribe_to_patterns<N: AsRef<[u8]>>(
        &self,
        patterns: &[N],
    ) -> impl Iterator<Item = Result<Delivery, Error>> + use<N> {
        self.events(self.client.subscriber(patterns, true), Subscriber::next)
    }

    /// Waits for a stream's first attempt to connect, and returns its events. If Ctrl-C interrupts the wait, that is the
    /// first error.
    fn events<S, T, F>(&self, mut stream: S, next: F) -> impl Iterator<Item = Result<T, Error>> + use<S, T, F>
    where
        F: AsyncFn(&mut S) -> Result<T, Error>,
    {
        let opened = self.read(async {
            self.client.openings.wait().await;
            Ok(())
        });

        let client = self.clone();
        let events = std::iter::from_fn(move || Some(client.read(next(&mut stream))));
        opened.err().map(Err).into_iter().chain(events)
    }
}
