//! Streams the changes of all databases as records that an import accepts. `kvcli mirror` copies a store with them.

use std::fmt;
use std::time::Duration;

use futures_util::StreamExt as _;
use http::{HeaderMap, Method};
use hyper::body::Incoming;
use kvd_rest::body::Format;
use kvd_rest::export::Export;
use kvd_rest::partitions::KVD_REVISIONS;
use kvd_rest::watch::WatchPosition;
use kvd_types::Key;
use sse_stream::SseStream;

use crate::progress::{Progress, TrackedBody};
use crate::transport::Outgoing;
use crate::{Client, Error, Reads, answer, verbs};

/// The server sends a keep-alive every 15 s, so a longer silence means that the connection is lost.
const SILENCE_MAX: Duration = Duration::from_secs(40);

/// A point in a store's history: its revision, or the revision of each partition. Its text is the ID of a watch event.
#[derive(Clone, Debug, Eq)]
pub struct Position(Vec<WatchPosition>);

impl Position {
    /// Parses the output of `to_string`.
    pub fn parse(text: &str) -> Option<Position> {
        text.split('-').map(WatchPosition::parse).collect::<Option<_>>().map(Position)
    }

    /// Returns whether this position includes a commit. A store without partitions counts as partition 0.
    pub fn includes(&self, partition: u16, revision: u64) -> bool {
        self.revisions().nth(usize::from(partition)).is_some_and(|included| revision <= included)
    }

    /// Returns the number of revisions that `other` includes and this position does not.
    pub fn behind(&self, other: &Position) -> u64 {
        self.revisions().zip(other.revisions()).map(|(revision, other)| other.saturating_sub(revision)).sum()
    }

    fn revisions(&self) -> impl Iterator<Item = u64> {
        self.0.iter().map(|position| position.revision.0)
    }

    pub(crate) fn of_response(headers: &HeaderMap) -> Option<Position> {
        let Some(pairs) = headers.get(KVD_REVISIONS) else {
            return Some(Position(vec![answer::revision(headers)?.into()]));
        };
        let revisions = pairs.to_str().ok()?.split(',').map(|pair| WatchPosition::parse(pair.split_once('=')?.1));
        revisions.collect::<Option<_>>().map(Position)
    }
}

/// Compares only the revisions, because only the positions of a stream of changes name their timeline.
impl PartialEq for Position {
    fn eq(&self, other: &Position) -> bool {
        self.revisions().eq(other.revisions())
    }
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.iter().map(WatchPosition::to_string).collect::<Vec<_>>().join("-"))
    }
}

/// A stream of commits; see [`Client::changes`].
pub struct Changes {
    client: Client,
    /// The index of the server that sends the stream.
    at: usize,
    stream: SseStream<TrackedBody<Incoming>>,
    progress: Progress,
}

impl Client {
    /// Returns the position of the server that responds. A follower's position can be slightly out of date.
    pub async fn recent_position(&self) -> Result<Position, Error> {
        self.position_of(verbs::changes(None, false)).await
    }

    /// Returns a position that includes every acknowledged write. Like an export, the request briefly locks all partitions.
    pub async fn exact_position(&self) -> Result<Position, Error> {
        let export = Export { prefix: Key::empty(), all_databases: false, sorted: false, format: Format::Json };
        self.reading(Reads::Linearizable).position_of(verbs::export(&export)?).await
    }

    async fn position_of(&self, mut outgoing: Outgoing) -> Result<Position, Error> {
        *outgoing.request.method_mut() = Method::HEAD;
        let (at, answer) = self.open(outgoing).await?;
        let position = Position::of_response(answer.headers());
        position.ok_or_else(|| self.not_understood(at, "the Kvd-Revision header is missing or invalid".to_owned()))
    }

    /// Streams the commits of all databases that follow `after`. Unlike a [`Watch`](crate::Watch), the stream does not
    /// reconnect.
    ///
    /// # Errors
    /// Returns [`Error::Refused`] with status 410 if the server no longer retains the next commit, or if `after` is from
    /// another history because the server's files were replaced by an older copy.
    pub async fn changes(&self, after: &Position) -> Result<Changes, Error> {
        let after = after.to_string();
        let (at, answer) = match self.open(verbs::changes(Some(&after), true)).await {
            // An older server has no timelines.
            Err(error) if error.code() == Some("bad-query") => self.open(verbs::changes(Some(&after), false)).await?,
            opened => opened?,
        };

        let progress = Progress::default();
        let stream = SseStream::new(progress.track(answer.into_body()));
        Ok(Changes { client: self.clone(), at, stream, progress })
    }
}

impl Changes {
    /// Waits for the next position. It comes with the JSON of a commit, unless the commit has changed no key. Returns
    /// `None` if the server no longer retains the next commit, so that resuming cannot succeed.
    ///
    /// # Errors
    /// Returns [`Error::ConnectionLost`] when the stream ends for any other reason.
    pub async fn next(&mut self) -> Result<Option<(Position, Option<String>)>, Error> {
        let reason = loop {
            let event = match self.progress.unless_idle(SILENCE_MAX, self.stream.next()).await {
                Some(Some(Ok(event))) => event,
                Some(Some(Err(error))) => break error.to_string(),
                Some(None) => break "the server closed the stream".to_owned(),
                None => break "the server sent no keep-alive".to_owned(),
            };
            match (event.event.as_deref(), event.id.as_deref().and_then(Position::parse), event.data) {
                (Some("commit"), Some(position), Some(data)) => return Ok(Some((position, Some(data)))),
                (None, Some(position), None) => return Ok(Some((position, None))),
                (None, None, None) => {}
                (Some("lagged"), ..) => return Ok(None),
                _ => break "the server sent an incomplete event".to_owned(),
            }
        };

        Err(self.client.lost(self.at, reason))
    }
}

impl fmt::Debug for Changes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Changes").finish_non_exhaustive()
    }
}
