//! Whole stores as files: `/v1/export` and `/v1/import`. Both are streamed: neither side ever holds all of it. What a file
//! consists of is known to `kvd-wire`.

use std::io;

use bytes::Bytes;
use futures_util::{Stream, TryStreamExt as _};
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::{Frame, Incoming};
use kvd_types::{Key, Revision};
use kvd_wire::rest::body::{Format, ImportAnswer};
use kvd_wire::rest::export::{Export, KVD_OTHER_DATABASES};
use kvd_wire::rest::import::Import;

use crate::error::Cause;
use crate::{Client, Error, answer, verbs};

/// What an export is to hold.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ExportOptions {
    /// Only keys that begin with these bytes.
    pub prefix: Vec<u8>,
    /// In the order of the keys' bytes: the same data give the same bytes. Of many million keys this takes the server several
    /// times as long.
    pub sorted: bool,
    /// A line of JSON for each key, or a sequence of CBOR items.
    pub format: Format,
}

/// An export on its way; see [`Client::export`].
#[derive(Debug)]
pub struct Exported {
    client: Client,
    /// The server that it comes from.
    at: usize,
    revision: Revision,
    other_databases: Vec<u8>,
    body: Incoming,
}

impl Client {
    /// Begins to read all keys of the database with their values, types and expiries, as of one revision.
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
        let ExportOptions { prefix, sorted, format } = options;
        let export = Export { prefix: Key::new(prefix)?, all_databases: false, sorted, format };
        let (at, answer) = self.open(verbs::export(&export)?).await?;
        let revision = answer::revision(answer.headers());
        let revision = revision.ok_or_else(|| self.not_understood(at, "an export has no Kvd-Revision".to_owned()))?;
        let other_databases = match answer.headers().get(KVD_OTHER_DATABASES) {
            Some(list) => String::from_utf8_lossy(list.as_bytes()).split(',').map(|one| one.trim().parse()).collect(),
            None => Ok(Vec::new()),
        };
        let other_databases =
            other_databases.map_err(|why| self.not_understood(at, format!("Kvd-Other-Databases: {why}")))?;
        Ok(Exported { client: self.clone(), at, revision, other_databases, body: answer.into_body() })
    }

    /// Sets the keys of a file that was exported, in many changes. No timeout but those of the server: a file takes its time.
    ///
    /// # Errors
    /// [`Error::Refused`] where the file is not whole, an item is wrong, or the store has no room: then
    /// [`Problem::items_done`](crate::Problem::items_done) items are set, and [`Import::skip`] goes on behind them. After any
    /// other error the whole file can be imported again, with the same result. [`Error::Unreadable`] when `file` fails.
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
    /// The one revision all of it is read at.
    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// The databases that have keys and are not in this export. [`Client::all_databases`] leaves none out.
    pub fn other_databases(&self) -> &[u8] {
        &self.other_databases
    }

    /// The next bytes of the file; none at its end.
    ///
    /// # Errors
    /// [`Error::ConnectionLost`] when the export broke off, also when the server had no memory left to keep the state that it was
    /// reading: what has come is not whole, and no import takes it.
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
