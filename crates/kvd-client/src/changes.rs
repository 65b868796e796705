//! Streams the changes of all databases as records that an import accepts. `kvcli mirror` copies a store with them.

use std::fmt;

use http::Method;
use kvd_rest::body::Format;
use kvd_rest::export::Export;
use kvd_rest::watch::{Filter, Watch};
use kvd_types::Key;

use crate::cursor::{Content, Cursor};
use crate::exchange::Outgoing;
use crate::stream::EventStream;
use crate::{Client, Error, Position, Reads, verbs};

/// A stream of commits; see [`Client::changes`].
pub struct Changes(EventStream<Cursor>);

impl Client {
    /// Returns the position of the server that responds. A follower's position can be slightly out of date.
    pub async fn recent_position(&self) -> Result<Position, Error> {
        let watch = Watch { as_import: true, ..Watch::new(Filter::Prefix(Key::empty())) };
        self.position_of(verbs::watch(&watch, None)).await
    }

    /// Returns a position that includes every acknowledged write. Like an export, the request briefly locks all partitions.
    pub async fn exact_position(&self) -> Result<Position, Error> {
        let export =
            Export { prefix: Key::empty(), all_databases: false, sorted: false, format: Format::Json, libraries: None };
        self.reading(Reads::Linearizable).position_of(verbs::export(&export)?).await
    }

    async fn position_of(&self, mut outgoing: Outgoing) -> Result<Position, Error> {
        *outgoing.request.method_mut() = Method::HEAD;
        let (at, answer) = self.open(outgoing).await?;
        let position = Position::of_response(answer.headers());
        position.ok_or_else(|| self.not_understood(at, "the Kvd-Revision header is missing or invalid".to_owned()))
    }

    /// Streams the commits of all databases that follow `after`. The stream [reconnects](crate#streams), but unlike a
    /// [`Watch`](crate::Watch), it never continues after a gap.
    ///
    /// # Errors
    /// Returns [`Error::Refused`] with status 410 if the server no longer retains the next commit, or if `after` is from
    /// another history because the server's files were replaced by an older copy.
    pub async fn changes(&self, after: &Position) -> Result<Changes, Error> {
        let mut cursor = Cursor::new(Content::Records, Vec::new(), None);
        cursor.advance(Some(after.to_string()));

        let mut stream = EventStream::new(self, cursor);
        stream.connect().await?;
        Ok(Changes(stream))
    }
}

impl Changes {
    /// Waits for the next position. It comes with the JSON of a commit, unless the commit has changed no key. Returns
    /// `None` if the server no longer retains the next commit, so that resuming cannot succeed.
    ///
    /// # Errors
    /// Returns [`Error::ConnectionLost`], with the cause as its source, if the stream has broken and could not be resumed.
    pub async fn next(&mut self) -> Result<Option<(Position, Option<String>)>, Error> {
        let stream = &mut self.0;
        loop {
            let event = stream.next().await.map_err(|error| stream.lose(error))?;
            let next = match (event.event.as_deref(), event.id.as_deref().and_then(Position::parse), event.data) {
                (Some("commit"), Some(position), Some(data)) => (position, Some(data)),
                (None, Some(position), None) => (position, None),
                (None, None, None) => continue,
                (Some("lagged"), ..) => return Ok(None),
                _ => return Err(stream.lose("the server sent an incomplete event")),
            };

            stream.source.advance(event.id);
            return Ok(Some(next));
        }
    }
}

impl fmt::Debug for Changes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Changes").finish_non_exhaustive()
    }
}
