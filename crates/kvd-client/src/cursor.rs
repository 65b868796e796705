//! Tracks the position in a stream from `/v1/watch`, and resumes there. It never resumes in another store, and it passes
//! commits that the server has discarded only after a `lagged` event.

use http::{HeaderMap, HeaderValue, StatusCode};
use kvd_rest::partitions::KVD_REVISIONS;
use kvd_rest::watch::{Filter, Watch};
use kvd_types::Revision;

use crate::position::Position;
use crate::request::check_prefix;
use crate::stream::{Opened, Source};
use crate::{Client, Error, answer, verbs};

/// The kinds of changes that a stream reports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Content {
    Events,
    /// The changes of all databases, as records for an import. Such a stream cannot continue after a gap.
    Records,
}

/// The request for a stream of commits, and the position that the stream has reached.
#[derive(Clone, Debug)]
pub(crate) struct Cursor {
    content: Content,
    prefix: Vec<u8>,
    /// The epoch of the watched store. `None` before the first connection.
    store: Option<String>,
    /// The first revision to report, once known. `last_seen` takes precedence if it is set.
    from: Option<Revision>,
    /// The resume position, sent as `Last-Event-ID`. In a partitioned store it contains several revisions.
    last_seen: Option<String>,
}

impl Source for Cursor {
    async fn open(&mut self, client: &Client) -> Result<Opened, Error> {
        let (at, response) = match self.open_at_position(client).await {
            Err(gone) if is_gone(&gone) && self.store.is_some() && self.content != Content::Records => {
                self.open_at_gap(client, gone).await?
            }
            opened => opened?,
        };
        self.check_store(client, at, response.headers())?;

        // Record the start now, so that the stream can resume even if it breaks before its first event.
        if self.from.is_none() && self.last_seen.is_none() {
            self.start_at(response.headers());
        }
        Ok((at, response))
    }
}

impl Cursor {
    pub(crate) fn new(content: Content, prefix: Vec<u8>, from: Option<Revision>) -> Cursor {
        Cursor { content, prefix, store: None, from, last_seen: None }
    }

    /// Moves past an event, if it has an ID.
    pub(crate) fn advance(&mut self, id: Option<String>) {
        if let Some(id) = id.filter(|id| !id.is_empty() && HeaderValue::from_str(id).is_ok()) {
            self.last_seen = Some(id);
        }
    }

    /// Moves past the gap of a `lagged` event, which has an ID only in a partitioned store.
    pub(crate) fn skip_to(&mut self, oldest: Revision, id: Option<String>) {
        self.from = Some(oldest);
        self.last_seen = None;
        self.advance(id);
    }

    /// Returns the revision at which the stream has started. With partitions, it is the highest of their revisions.
    pub(crate) fn start(&self) -> Revision {
        self.from.unwrap_or_default()
    }

    fn start_at(&mut self, headers: &HeaderMap) {
        self.from = answer::revision(headers).map(|revision| Revision(revision.0 + 1));
        if headers.contains_key(KVD_REVISIONS) {
            self.last_seen = Position::of_response(headers).map(|position| position.to_string());
        }
    }

    fn request(&self) -> Result<Watch<'_>, Error> {
        Ok(Watch {
            from: self.from.filter(|_| self.last_seen.is_none()),
            as_import: self.content == Content::Records,
            ..Watch::new(Filter::Prefix(check_prefix(&self.prefix)?))
        })
    }

    async fn open_at_position(&self, client: &Client) -> Result<Opened, Error> {
        client.open(verbs::watch(&self.request()?, self.last_seen.as_deref())).await
    }

    /// Asks for a `lagged` event, after the server has refused the position with the error `gone`.
    async fn open_at_gap(&mut self, client: &Client, gone: Error) -> Result<Opened, Error> {
        let request = Watch { reports_gaps: true, ..self.request()? };
        if !client.resumes_exactly {
            match client.open(verbs::watch(&request, self.last_seen.as_deref())).await {
                Err(error) if is_gone(&error) => {}
                opened => return opened,
            }
        }

        // The watch cannot continue. If the server has another store, that is the better explanation.
        let (at, response) = client.open(verbs::watch(&Watch::new(request.filter), None)).await?;
        self.check_store(client, at, response.headers())?;
        Err(gone)
    }

    /// Fails if a response is from another store than the first response.
    fn check_store(&mut self, client: &Client, at: usize, headers: &HeaderMap) -> Result<(), Error> {
        let found = answer::store(headers).map_err(|error| client.error(at, false, error))?;
        let watched = self.store.get_or_insert_with(|| found.clone());
        if *watched != found {
            return Err(client.other_store(at, watched.clone(), found));
        }
        Ok(())
    }
}

fn is_gone(error: &Error) -> bool {
    error.status() == Some(StatusCode::GONE)
}
