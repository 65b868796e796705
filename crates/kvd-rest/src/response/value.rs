//! Builds the responses that contain one value, and evaluates the conditions and ranges of reads.

use std::ops::Range;

use http::header::{ACCEPT_RANGES, CONTENT_RANGE};
use http::{HeaderValue, StatusCode};
use kvd_types::{ContentType, Entry, Etag, Revision};

use super::{HeaderLines, RANGES_LINE, Read, Response, ResponseBuilder, SANDBOX_LINES, bodiless};
use crate::caching::forbid_storing;
use crate::problem::{ItemProblem, Problem};
use crate::range::Part;
use crate::store::StoreContext;

impl ResponseBuilder {
    /// Evaluates the conditions of a read against the version with this revision. Returns a 304 response if one applies.
    pub(super) fn check_read_conditions(
        &self,
        store: StoreContext,
        revision: Revision,
    ) -> Result<Option<Response>, Problem> {
        let etag = store.etag(revision);
        let Some(read) = &self.read else { return Ok(None) };

        if read.if_match.as_ref().is_some_and(|list| !list.matches(etag)) {
            let error =
                ItemProblem { have: Some(Some(Etag { epoch: store.epoch, revision })), ..ItemProblem::default() };
            return Err(self
                .condition_failed("If-Match does not match the key's current version")
                .with_errors(vec![error]));
        }

        let is_unchanged = read.if_none_match.as_ref().is_some_and(|list| list.matches(etag));
        Ok(is_unchanged.then(|| bodiless(StatusCode::NOT_MODIFIED, etag, revision)))
    }

    /// Builds the response to a GET or HEAD of a key. Only HEAD accepts a collection.
    pub(super) fn value(&self, store: StoreContext, mut entry: Entry) -> Result<Response, Problem> {
        entry.join_pages();
        if !self.head
            && let Some(collection) = &entry.collection
        {
            return Err(Problem::not_a_string(collection.kind()));
        }

        // The remaining TTL changes while the ETag stays the same, and the headers of a collection do not apply to a GET.
        let is_storable = entry.expiry.is_none() && entry.collection.is_none();
        let mut response = match self.check_read_conditions(store, entry.revision)? {
            Some(not_modified) => not_modified,
            None => self.selected_part(store, entry)?,
        };
        if !is_storable {
            forbid_storing(&mut response.headers);
        }
        Ok(response)
    }

    /// Builds the response with the entire value, or with the requested range of it.
    #[inline]
    fn selected_part(&self, store: StoreContext, entry: Entry) -> Result<Response, Problem> {
        let etag = store.etag(entry.revision);
        let ttl_ms = store.ttl_ms(&entry);
        let len = entry.value.len();
        let part = self.read.as_ref().map_or(Part::Whole, |read| read.part(etag, len));
        let (status, body) = match &part {
            Part::Whole => (StatusCode::OK, entry.value),
            Part::Slice(range) => (StatusCode::PARTIAL_CONTENT, entry.value.slice(range.clone())),
            Part::Unsatisfiable => return Err(Problem::range_not_satisfiable(len)),
        };

        let mut headers = value_headers(etag, entry.revision, ttl_ms, entry.content_type);
        if let Part::Slice(range) = part {
            headers.append(&CONTENT_RANGE, &content_range(range, len));
        }

        let mut response = self.finish(Response { status, headers, body });
        if let Some(collection) = &entry.collection {
            ResponseBuilder::describe(collection, &mut response.headers);
        }
        Ok(response)
    }
}

impl Read {
    fn part(&self, etag: Option<Etag>, len: usize) -> Part {
        match self.range {
            Some(range) if self.if_range.is_none_or(|tag| tag.is_some() && tag == etag) => range.of(len),
            _ => Part::Whole,
        }
    }
}

/// Builds a response that contains a value, with the ETag and revision of the write and without range support.
pub(super) fn written_value(
    store: StoreContext,
    status: StatusCode,
    etag: Option<Etag>,
    revision: Revision,
    mut entry: Entry,
) -> Result<Response, Problem> {
    entry.join_pages();
    if let Some(collection) = &entry.collection {
        return Err(Problem::not_a_string(collection.kind()));
    }

    let mut headers = value_headers(etag, revision, store.ttl_ms(&entry), entry.content_type);
    headers.remove(&ACCEPT_RANGES);
    Ok(Response { status, headers, body: entry.value })
}

fn value_headers(
    etag: Option<Etag>,
    revision: Revision,
    ttl_ms: Option<u64>,
    content_type: Option<ContentType>,
) -> HeaderLines {
    let content_type = content_type.as_ref().map_or(ContentType::DEFAULT.as_bytes(), |stored| stored.as_bytes());

    let mut headers = HeaderLines::default();
    headers.push(b"content-type", content_type);
    headers.push_version(etag, revision);
    headers.push_lines(RANGES_LINE);
    headers.push_lines(SANDBOX_LINES);
    if let Some(ttl_ms) = ttl_ms {
        headers.push_ttl(ttl_ms);
    }
    headers
}

fn content_range(part: Range<usize>, len: usize) -> HeaderValue {
    let text = format!("bytes {}-{}/{len}", part.start, part.end - 1);
    HeaderValue::try_from(text).expect("numbers are ASCII")
}
