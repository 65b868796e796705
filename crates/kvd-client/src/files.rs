//! Exports and imports data through `/v1/export` and `/v1/import`. Both are streamed, so neither side buffers the
//! entire file. `kvd-rest` defines the file format.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::{Stream, TryStreamExt as _};
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::{Frame, Incoming};
use kvd_rest::body::{Format, ImportAnswer};
use kvd_rest::export::{Export, KVD_OTHER_DATABASES};
use kvd_rest::import::Import;
use kvd_types::{Key, Revision};

use crate::error::Cause;
use crate::{Client, Error, Position, answer, verbs};

/// Options for an export.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ExportOptions {
    /// The prefix that exported keys must have.
    pub prefix: Vec<u8>,
    /// Whether to sort the keys in byte order, so that identical data produces identical files. With millions of keys,
    /// a sorted export takes several times as long.
    pub sorted: bool,
    /// The file format: one JSON line per key, or a CBOR sequence.
    pub format: Format,
    /// Whether the file also has the store's function libraries, which [`Client::import`] loads. The client must then come from
    /// [`Client::all_databases`].
    pub libraries: bool,
}

/// An export in progress. See [`Client::export`].
#[derive(Debug)]
pub struct Exported {
    client: Client,
    /// The index of the server that sends the export.
    at: usize,
    revision: Revision,
    store: Option<String>,
    position: Position,
    other_databases: Vec<u8>,
    body: Incoming,
}

impl Client {
    /// Starts to export the database's keys, with their values, content types and expiry times, at a single revision.
    ///
    /// ```no_run
    /// use kvd_client::ExportOptions;
    ///
    /// # async fn example(client: kvd_client::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// let mut export = client.export(ExportOptions::default()).await?;
    /// let mut file = Vec::new();
    /// while let Some(piece) = export.next_piece().await? {
    ///     file.extend_from_slice(&piece);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn export(&self, options: ExportOptions) -> Result<Exported, Error> {
        let ExportOptions { prefix, sorted, format, libraries } = options;
        let libraries = libraries.then(Arc::default);
        let export = Export { prefix: Key::new(prefix)?, all_databases: false, sorted, format, libraries };
        let (at, answer) = self.open(verbs::export(&export)?).await?;

        let revisions = answer::revision(answer.headers()).zip(Position::of_response(answer.headers()));
        let (revision, position) = revisions
            .ok_or_else(|| self.not_understood(at, "the Kvd-Revision header is missing or invalid".to_owned()))?;

        let other_databases = match answer.headers().get(KVD_OTHER_DATABASES) {
            Some(list) => {
                String::from_utf8_lossy(list.as_bytes()).split(',').map(|number| number.trim().parse()).collect()
            }
            None => Ok(Vec::new()),
        };
        let other_databases =
            other_databases.map_err(|error| self.not_understood(at, format!("Kvd-Other-Databases: {error}")))?;

        let store = answer::store(answer.headers()).ok();
        Ok(Exported { client: self.clone(), at, revision, store, position, other_databases, body: answer.into_body() })
    }

    /// Imports an export file in multiple commits. The client's request timeout does not apply, because a large file
    /// can take a long time. The server aborts the import if `file` pauses for its `limits.body_idle_timeout`.
    ///
    /// # Errors
    /// Returns [`Error::Refused`] if the file is truncated, an item is invalid, or the store is full. The first
    /// [`Problem::items_done`](crate::Problem::items_done) items have then been imported, and you can resume after them
    /// with [`Import::skip`]. After any other error, it is safe to import the entire file again. Returns
    /// [`Error::Unreadable`] if reading `file` fails.
    pub async fn import(
        &self,
        import: Import,
        file: impl Stream<Item = io::Result<Bytes>> + Send + 'static,
    ) -> Result<ImportAnswer, Error> {
        let frames = file.map_ok(Frame::data).map_err(Cause::from);
        self.upload(verbs::import(&import), StreamBody::new(frames).boxed_unsync(), |response| {
            self.read_merged(response)
        })
        .await
    }
}

impl Exported {
    /// Returns the revision at which the export reads all keys.
    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// Returns the position after which [`Client::changes`] continues an export of all keys.
    pub fn position(&self) -> &Position {
        &self.position
    }

    /// Returns the epoch of the exported store, or `None` if a proxy has removed the header `Kvd-Store`.
    pub fn store(&self) -> Option<&str> {
        self.store.as_deref()
    }

    /// Returns the non-empty databases that this export omits. Use [`Client::all_databases`] to export every database.
    pub fn other_databases(&self) -> &[u8] {
        &self.other_databases
    }

    /// Returns the error for a file that cannot be decoded.
    pub(crate) fn not_understood(&self, reason: &str) -> Error {
        self.client.not_understood(self.at, reason.to_owned())
    }

    /// Returns the error for a file that has no trailer.
    pub(crate) fn cut_short(&self) -> Error {
        self.client.lost(self.at, "the export has ended before its last record")
    }

    /// Returns the next chunk of the file, or `None` at the end.
    ///
    /// # Errors
    /// Returns [`Error::ConnectionLost`] if the export is cut short, which also happens if the server lacks the memory
    /// to retain the exported revision. The data received so far is incomplete, and an import will report it as
    /// truncated.
    pub async fn next_piece(&mut self) -> Result<Option<Bytes>, Error> {
        while let Some(frame) = self.body.frame().await {
            let frame = frame.map_err(|error| self.client.lost(self.at, error.to_string()))?;
            if let Ok(data) = frame.into_data() {
                return Ok(Some(data));
            }
        }
        Ok(None)
    }
}
