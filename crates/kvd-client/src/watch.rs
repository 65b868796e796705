//! Streams commits from `/v1/watch` as server-sent events, and resumes the stream after a lost connection.

use kvd_rest::body::{Format, InvalidMessage, Message, WatchCommit, WatchLagged};
use kvd_types::Revision;
use sse_stream::Sse;

use crate::cursor::{Content, Cursor};
use crate::initial::{InitialKey, InitialKeys};
use crate::stream::EventStream;
use crate::{Client, Error, ExportOptions};

/// The key prefix and starting revision of a [`Watch`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WatchOptions {
    /// The prefix that watched keys must have.
    pub prefix: Vec<u8>,
    /// The first revision to report. `None` reports only commits made after the watch connects.
    pub from: Option<Revision>,
}

/// An event from a [`Watch`].
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub enum Watched {
    /// All changes that one commit made to the watched keys.
    Commit(WatchCommit),
    /// The server has discarded commits that it had not delivered, because the watcher fell behind or the server restarted.
    /// Any watched key may have changed, so read the keys again. The next call resumes at the oldest retained commit.
    ///
    /// If [`Client::watch`] could not connect at first, this is the first event, and its `revision` is 0.
    Lagged(WatchLagged),
    /// A key that existed at the start. Only [`Client::watch_with_initial`] reports it.
    Initial(InitialKey),
    /// All initial keys have been reported, and the changes after this revision follow. With partitions, it is the highest
    /// of their revisions.
    InitialEnd(Revision),
}

/// A stream of changes; see [`Client::watch`].
pub struct Watch {
    /// The keys to report before any change.
    initial: Option<Box<InitialKeys>>,
    stream: EventStream<Cursor>,
    /// Whether the first attempt to connect has failed, and the caller has yet to learn of the resulting gap.
    is_late: bool,
}

impl Client {
    /// Returns a client whose watches fail with status 410 if they cannot reconnect without a gap, as after a restart of the
    /// server. A watch that falls behind while it is connected still reports [`Watched::Lagged`].
    #[must_use]
    pub fn resuming_exactly(&self) -> Client {
        let mut client = self.clone();
        client.resumes_exactly = true;
        client
    }

    /// Reports each current key with the prefix once, then [`Watched::InitialEnd`], and then every later change. The
    /// keys are a snapshot, in no particular order, and the changes start directly after that snapshot.
    ///
    /// ```no_run
    /// use kvd_client::Watched;
    ///
    /// # async fn example(client: kvd_client::Client) -> Result<(), kvd_client::Error> {
    /// let mut watch = client.watch_with_initial("config/").await?;
    /// loop {
    ///     match watch.next().await? {
    ///         Watched::Initial(initial) => println!("{:?} is {:?}", initial.key, initial.value),
    ///         Watched::Commit(commit) => println!("changes at {}", commit.revision),
    ///         Watched::Lagged(_) => watch = client.watch_with_initial("config/").await?,
    ///         _ => {}
    ///     }
    /// }
    /// # }
    /// ```
    ///
    /// # Errors
    /// The keys come from an [`export`](Client::export), which cannot resume. If `next` fails before
    /// [`InitialEnd`](Watched::InitialEnd), it keeps failing, so start another watch.
    pub async fn watch_with_initial(&self, prefix: impl AsRef<[u8]>) -> Result<Watch, Error> {
        let prefix = prefix.as_ref().to_vec();

        // The watch connects before the export, because a server without persistence retains commits only from its first
        // watch on. The watch also notices if the store is replaced in between.
        let options = WatchOptions { prefix: prefix.clone(), from: None };
        let mut watch = Watch::open(self, options).await?;
        let exported = self
            .export(ExportOptions { prefix, sorted: false, format: Format::Json, ..ExportOptions::default() })
            .await?;

        watch.stream.source.advance(Some(exported.position().to_string()));
        watch.stream.connect().await?;
        watch.initial = Some(Box::new(InitialKeys::new(exported)));
        Ok(watch)
    }

    /// Like [`open_watch`](Client::open_watch), but connects in the background, and leaves errors to [`Watch::next`].
    ///
    /// Later requests of this client and its clones wait until the watch has connected, so the watch misses no change that
    /// follows such a request. It can miss a change that another client makes earlier.
    pub fn watch(&self, options: WatchOptions) -> Watch {
        let watch = Watch::early(self, options);
        watch.stream.spawn_opening();
        watch
    }

    /// Returns a stream of changes to the keys that match `options`. The stream is connected, so it reports every change
    /// after this call.
    ///
    /// ```no_run
    /// use kvd_client::{Watched, WatchOptions};
    ///
    /// # async fn example(client: kvd_client::Client) -> Result<(), kvd_client::Error> {
    /// let mut watch = client.open_watch(WatchOptions { prefix: b"order/".to_vec(), from: None }).await?;
    /// loop {
    ///     match watch.next().await? {
    ///         Watched::Commit(commit) => println!("{} changes at {}", commit.events.len(), commit.revision),
    ///         Watched::Lagged(lagged) => println!("missed changes before revision {}", lagged.oldest),
    ///         _ => {}
    ///     }
    /// }
    /// # }
    /// ```
    pub async fn open_watch(&self, options: WatchOptions) -> Result<Watch, Error> {
        Watch::open(self, options).await
    }
}

impl Watch {
    fn new(client: &Client, WatchOptions { prefix, from }: WatchOptions) -> Watch {
        let stream = EventStream::new(client, Cursor::new(Content::Events, prefix, from));
        Watch { initial: None, stream, is_late: false }
    }

    async fn open(client: &Client, options: WatchOptions) -> Result<Watch, Error> {
        let mut watch = Watch::new(client, options);
        watch.stream.connect().await?;
        Ok(watch)
    }

    /// Returns a watch that connects before the client's next request, unless `options` determine where it starts.
    pub(crate) fn early(client: &Client, options: WatchOptions) -> Watch {
        let starts_now = options.from.is_none();
        let mut watch = Watch::new(client, options);
        if starts_now {
            watch.stream.open_early();
        }
        watch
    }

    /// Waits for the next event, without a timeout.
    ///
    /// If the connection is lost, the watch [reconnects](crate#streams) and resumes without repeating events. It reports any
    /// gap as [`Watched::Lagged`]. This method is cancel safe: dropping its future loses no events.
    ///
    /// # Errors
    /// - [`Error::Refused`] with status 410: the server does not retain [`from`](WatchOptions::from), or its files were
    ///   replaced by an older copy. Read the current state again and watch from its revision.
    /// - [`Error::OtherStore`]: the server now has a different store, whose revisions are unrelated to those seen so
    ///   far.
    /// - Connection errors: the first connection has failed, or all attempts to reconnect have. The next call tries again.
    pub async fn next(&mut self) -> Result<Watched, Error> {
        if let Some(initial) = &mut self.initial {
            if let Some(key) = initial.next().await? {
                return Ok(Watched::Initial(key));
            }
            let revision = initial.revision();
            self.initial = None;
            return Ok(Watched::InitialEnd(revision));
        }

        self.is_late |= self.stream.discard_failed_opening();
        if self.is_late {
            self.stream.connect().await?;
            self.is_late = false;
            return Ok(Watched::Lagged(WatchLagged { revision: Revision(0), oldest: self.stream.source.start() }));
        }

        loop {
            let event = self.stream.next().await?;
            if let Some(watched) = self.read(event).map_err(|error| self.stream.not_understood(&error))? {
                return Ok(watched);
            }
        }
    }

    /// Decodes a server-sent event and updates the resume position. Returns `None` if there is nothing to report to the
    /// caller.
    fn read(&mut self, event: Sse) -> Result<Option<Watched>, InvalidMessage> {
        let stream = &mut self.stream;
        let watched = match (event.event.as_deref(), event.data) {
            (Some("lagged"), Some(data)) => {
                let lagged = WatchLagged::decode(Format::Json, data.as_bytes())?;
                stream.disconnect();
                stream.source.skip_to(lagged.oldest, event.id);
                return Ok(Some(Watched::Lagged(lagged)));
            }
            (Some("commit"), Some(data)) => Some(Watched::Commit(WatchCommit::from_json(data.as_bytes())?)),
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
        f.debug_struct("Watch").field("cursor", &self.stream.source).finish_non_exhaustive()
    }
}
