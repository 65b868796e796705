//! Streams commits from `/v1/watch` as server-sent events, and resumes the stream after a lost connection.

use futures_util::StreamExt as _;
use http::HeaderValue;
use hyper::body::Incoming;
use kvd_rest::body::{Format, InvalidMessage, Message, TypedCommit, WatchCommit, WatchLagged};
use kvd_types::Revision;
use sse_stream::{Sse, SseStream};

use crate::retry::{Attempts, Policy};
use crate::{Client, Error, answer, verbs};

/// The key prefix and starting revision of a [`Watch`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WatchOptions {
    /// The prefix that watched keys must have.
    pub prefix: Vec<u8>,
    /// The first revision to report. `None` reports only commits made after the watch connects.
    pub from: Option<Revision>,
}

/// An event from a [`Watch`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Watched {
    /// All changes that one commit made to the watched keys.
    Commit(WatchCommit),
    /// The watcher fell behind, and the server dropped commits that it had not delivered. The next call resumes at the
    /// oldest commit that the server retains.
    Lagged(WatchLagged),
}

/// An event from a [`TypedWatch`].
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub enum TypedWatched {
    /// All changes that one commit made to the watched keys.
    Commit(TypedCommit),
    /// See [`Watched::Lagged`].
    Lagged(WatchLagged),
}

/// A stream of changes to keys of any type; see [`Client::watch_all_types`].
#[derive(Debug)]
pub struct TypedWatch(Watch);

impl TypedWatch {
    /// Waits for the next event. It reconnects and fails like [`Watch::next`].
    pub async fn next(&mut self) -> Result<TypedWatched, Error> {
        self.0.next_event().await
    }
}

/// A stream of changes; see [`Client::watch`].
pub struct Watch {
    client: Client,
    prefix: Vec<u8>,
    all_types: bool,
    /// The epoch of the watched store. `None` before the first connection.
    store: Option<String>,
    /// The first revision to report, once known. `last_seen` takes precedence if it is set.
    from: Option<Revision>,
    /// The resume position, sent as `Last-Event-ID`. In a partitioned store it contains several revisions.
    last_seen: Option<HeaderValue>,
    /// The index of the server that sends the stream.
    at: usize,
    /// The open event stream, or `None` before the first connection and after the connection is lost.
    stream: Option<SseStream<Incoming>>,
    /// The reconnection attempts since the last event. `None` before the first connection.
    attempts: Option<Attempts>,
}

impl Client {
    /// Like [`watch`](Client::watch), but also reports the edits of collections.
    pub fn watch_all_types(&self, options: WatchOptions) -> TypedWatch {
        TypedWatch(Watch { all_types: true, ..self.watch(options) })
    }

    /// Returns a stream of changes to the strings that match `options`. Edits of collections are omitted, and a key that
    /// becomes a collection is reported as removed.
    ///
    /// ```no_run
    /// use kvd_client::{Watched, WatchOptions};
    ///
    /// # async fn example(client: kvd_client::Client) -> Result<(), kvd_client::Error> {
    /// let mut watch = client.watch(WatchOptions { prefix: b"order/".to_vec(), from: None });
    /// loop {
    ///     match watch.next().await? {
    ///         Watched::Commit(commit) => println!("{} changes at {}", commit.events.len(), commit.revision),
    ///         Watched::Lagged(lagged) => println!("missed changes before revision {}", lagged.oldest),
    ///     }
    /// }
    /// # }
    /// ```
    pub fn watch(&self, options: WatchOptions) -> Watch {
        let WatchOptions { prefix, from } = options;
        Watch {
            client: self.clone(),
            prefix,
            all_types: false,
            store: None,
            from,
            last_seen: None,
            at: 0,
            stream: None,
            attempts: None,
        }
    }
}

impl Watch {
    /// Waits for the next event, without a timeout.
    ///
    /// If the connection is lost, the watch reconnects, to the next address if there are several, and resumes without
    /// missing or repeating events. This method is cancel safe: dropping its future loses no events.
    ///
    /// # Errors
    /// - [`Error::Refused`] with status 410: the server no longer retains the next commit, or its files were replaced by an
    ///   older copy. Read the current state again and watch from its revision.
    /// - [`Error::OtherStore`]: the server now has a different store, whose revisions are unrelated to those seen so
    ///   far.
    /// - Connection errors: returned immediately for the first connection, and otherwise after retrying for up to a
    ///   minute. The next call tries again.
    pub async fn next(&mut self) -> Result<Watched, Error> {
        Ok(match self.next_event().await? {
            TypedWatched::Commit(typed) => Watched::Commit(typed.commit),
            TypedWatched::Lagged(lagged) => Watched::Lagged(lagged),
        })
    }

    async fn next_event(&mut self) -> Result<TypedWatched, Error> {
        loop {
            if self.stream.is_none() {
                self.stream = Some(self.open().await?);
            }

            let Some(stream) = &mut self.stream else { continue };
            let reason = match stream.next().await {
                Some(Ok(event)) => match self.read(event)? {
                    Some(event) => return Ok(event),
                    None => continue,
                },
                Some(Err(error)) => error.to_string(),
                None => "the server closed the stream".to_owned(),
            };

            self.stream = None;
            self.wait_before_another(self.client.lost(self.at, reason)).await?;
        }
    }

    /// Opens the event stream. Retries transient errors if the watch has connected before.
    async fn open(&mut self) -> Result<SseStream<Incoming>, Error> {
        let mut all_types = self.all_types;
        let mut timelines = true;

        loop {
            let last_seen = self.last_seen.as_ref().and_then(|id| id.to_str().ok());
            let request = verbs::watch(&self.prefix, self.from, last_seen, all_types, timelines)?;
            match self.client.open(request).await {
                Ok((at, answer)) => {
                    self.at = at;
                    let found = answer::store(answer.headers());
                    let found = found.map_err(|error| self.client.error(at, false, error))?;
                    let watched = self.store.get_or_insert_with(|| found.clone());
                    if *watched != found {
                        return Err(self.client.other_store(at, watched.clone(), found));
                    }

                    self.attempts.get_or_insert_with(|| Attempts::new(Policy::LOST_STREAM));
                    // Record the starting revision now, so that the watch can resume even if the stream breaks before
                    // its first event.
                    if self.from.is_none() {
                        self.from = answer::revision(answer.headers()).map(|revision| Revision(revision.0 + 1));
                    }
                    return Ok(SseStream::new(answer.into_body()));
                }
                // An older server rejects `ids`.
                Err(error) if timelines && error.code() == Some("bad-query") => timelines = false,
                // A server that rejects `types` is too old to have collections.
                Err(error) if all_types && error.code() == Some("bad-query") => all_types = false,
                Err(error) if error.is_retryable() => {
                    all_types = self.all_types;
                    timelines = true;
                    self.wait_before_another(error).await?;
                }
                Err(error) if error.status().is_some_and(|status| status == 410) => {
                    return Err(self.other_store().await.unwrap_or(error));
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Returns the error for a server that has another store than the watch began in, or `None` if that is not known to be so.
    async fn other_store(&mut self) -> Option<Error> {
        let watched = self.store.clone()?;
        let request = verbs::watch(&self.prefix, None, None, false, false).ok()?;
        let (at, answer) = self.client.open(request).await.ok()?;

        let found = answer::store(answer.headers()).ok()?;
        (found != watched).then(|| self.client.other_store(at, watched, found))
    }

    /// Sleeps until the next reconnection attempt, or returns `error` if no attempts are left.
    async fn wait_before_another(&mut self, error: Error) -> Result<(), Error> {
        let Some(attempts) = &mut self.attempts else { return Err(error) };
        if attempts.again().await {
            return Ok(());
        }
        self.attempts = Some(Attempts::new(Policy::LOST_STREAM));
        Err(error)
    }

    /// Decodes a server-sent event and updates the resume position. Returns `None` if there is nothing to report to the
    /// caller.
    fn read(&mut self, event: Sse) -> Result<Option<TypedWatched>, Error> {
        self.attempts = Some(Attempts::new(Policy::LOST_STREAM));
        let id = event.id.as_deref().filter(|id| !id.is_empty()).and_then(|id| id.parse().ok());

        let watched = match (event.event.as_deref(), event.data) {
            (Some("lagged"), Some(data)) => {
                let lagged = self.understood(WatchLagged::decode(Format::Json, data.as_bytes()))?;
                self.stream = None;
                self.last_seen = id;
                self.from = Some(lagged.oldest);
                return Ok(Some(TypedWatched::Lagged(lagged)));
            }
            (Some("commit"), Some(data)) => {
                Some(TypedWatched::Commit(self.understood(TypedCommit::from_json(data.as_bytes()))?))
            }
            // The event was truncated before its data. The server resends it after the client reconnects.
            (Some("lagged" | "commit"), None) => return Ok(None),
            // An event with only an ID advances the resume position. Unknown event types from newer servers are
            // ignored.
            _ => None,
        };

        self.last_seen = id.or(self.last_seen.take());
        Ok(watched)
    }

    fn understood<M>(&self, decoded: Result<M, InvalidMessage>) -> Result<M, Error> {
        decoded.map_err(|error| self.client.not_understood(self.at, error.to_string()))
    }
}

impl std::fmt::Debug for Watch {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Watch")
            .field("prefix", &self.prefix)
            .field("last_seen", &self.last_seen)
            .finish_non_exhaustive()
    }
}
