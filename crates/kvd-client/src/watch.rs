//! Streams commits from `/v1/watch` as server-sent events, and resumes the stream after a lost connection.

use kvd_rest::body::{Format, InvalidMessage, Message, TypedCommit, WatchCommit, WatchLagged};
use kvd_types::Revision;
use sse_stream::Sse;

use crate::cursor::{Content, Cursor};
use crate::stream::EventStream;
use crate::{Client, Error};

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
    /// The server has discarded commits that it had not delivered, because the watcher fell behind or the server restarted.
    /// Any watched key may have changed, so read the keys again. The next call resumes at the oldest retained commit.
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
pub struct Watch(EventStream<Cursor>);

impl Client {
    /// Like [`watch`](Client::watch), but also reports the edits of collections.
    pub fn watch_all_types(&self, options: WatchOptions) -> TypedWatch {
        TypedWatch(Watch::new(self, Content::AllTypes, options))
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
        Watch::new(self, Content::Strings, options)
    }
}

impl Watch {
    fn new(client: &Client, content: Content, WatchOptions { prefix, from }: WatchOptions) -> Watch {
        Watch(EventStream::new(client, Cursor::new(content, prefix, from)))
    }

    /// Waits for the next event, without a timeout.
    ///
    /// If the connection is lost, the watch [reconnects](crate#streams) and resumes without repeating events. It reports any
    /// gap as [`Watched::Lagged`]. This method is cancel safe: dropping its future loses no events.
    ///
    /// # Errors
    /// - [`Error::Refused`] with status 410: the server does not retain [`from`](WatchOptions::from), or its files were
    ///   replaced by an older copy. Servers up to 0.3.0 also report a gap between two connections in this way. Read the
    ///   current state again and watch from its revision.
    /// - [`Error::OtherStore`]: the server now has a different store, whose revisions are unrelated to those seen so
    ///   far.
    /// - Connection errors: the first connection has failed, or all attempts to reconnect have. The next call tries again.
    pub async fn next(&mut self) -> Result<Watched, Error> {
        Ok(match self.next_event().await? {
            TypedWatched::Commit(typed) => Watched::Commit(typed.commit),
            TypedWatched::Lagged(lagged) => Watched::Lagged(lagged),
        })
    }

    async fn next_event(&mut self) -> Result<TypedWatched, Error> {
        loop {
            let event = self.0.next().await?;
            if let Some(watched) = self.read(event).map_err(|error| self.0.not_understood(&error))? {
                return Ok(watched);
            }
        }
    }

    /// Decodes a server-sent event and updates the resume position. Returns `None` if there is nothing to report to the
    /// caller.
    fn read(&mut self, event: Sse) -> Result<Option<TypedWatched>, InvalidMessage> {
        let stream = &mut self.0;
        let watched = match (event.event.as_deref(), event.data) {
            (Some("lagged"), Some(data)) => {
                let lagged = WatchLagged::decode(Format::Json, data.as_bytes())?;
                stream.disconnect();
                stream.source.skip_to(lagged.oldest, event.id);
                return Ok(Some(TypedWatched::Lagged(lagged)));
            }
            (Some("commit"), Some(data)) => Some(TypedWatched::Commit(TypedCommit::from_json(data.as_bytes())?)),
            // The event was truncated before its data. The server resends it after the client reconnects.
            (Some("lagged" | "commit"), None) => return Ok(None),
            // An event with only an ID advances the resume position. Unknown event types from newer servers are
            // ignored.
            _ => None,
        };

        stream.source.advance(event.id);
        Ok(watched)
    }
}

impl std::fmt::Debug for Watch {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Watch").field("cursor", &self.0.source).finish_non_exhaustive()
    }
}
