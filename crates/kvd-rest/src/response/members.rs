//! Builds the responses of the routes for members, copy and rename, and the errors of string operations on collections.

use http::header::{ACCEPT_RANGES, CONTENT_LENGTH, CONTENT_TYPE};
use http::{HeaderName, HeaderValue};
use kvd_types::{Collection, Command, ContentType, Entry, Error, Etag, Key, Kind, Reply, Revision, Transferred};

use super::{ResponseBuilder, StoreContext};
use crate::body::{Message, SetItem};
use crate::caching::forbid_storing;
use crate::code::{PRECONDITION_FAILED, WRONG_TYPE};
use crate::collections::page::{self, PAGE_BYTES, PageQuery};
use crate::collections::{MemberPage, MemberRequest, MembersChanged, ValueType};
use crate::header_lines::{HeaderLines, Response};
use crate::problem::Problem;

const KVD_TYPE: HeaderName = HeaderName::from_static("kvd-type");

impl Problem {
    /// Returns the 409 error for reading a collection as a string.
    #[cold]
    pub fn not_a_string(kind: Kind) -> Problem {
        let detail = format!("the key holds a {}, not a string; read its members at /v1/members/KEY", kind.name());
        Problem::new(WRONG_TYPE, detail)
    }
}

impl ValueType {
    /// Returns the content type that lists and HEAD report for a collection, such as `application/vnd.kvd.hash`.
    pub fn content_type(self) -> ContentType {
        ContentType::new(format!("application/vnd.kvd.{self}").as_bytes()).expect("the names of types are letters")
    }
}

impl ResponseBuilder {
    /// Returns whether the response may contain members of a collection.
    pub fn returns_members(&self) -> bool {
        self.members.is_some()
    }

    /// Estimates the size of the members that the response to `reply` contains.
    pub fn member_bytes(&self, reply: &Reply) -> usize {
        match reply {
            Reply::Got { entry: Some(Entry { collection: Some(collection), .. }), .. } => {
                let bytes = collection.member_bytes();
                bytes.min(PAGE_BYTES + bytes / collection.len().max(1))
            }
            Reply::Answered { answer, .. } => answer.size(),
            Reply::Transaction { replies, .. } => replies.iter().flatten().map(|reply| self.member_bytes(reply)).sum(),
            _ => 0,
        }
    }

    pub(crate) fn respond_with_members(
        &self,
        store: StoreContext,
        command: &Command<'_>,
        reply: Reply,
    ) -> Result<Response, Problem> {
        match (self.members.as_deref(), command, reply) {
            (_, Command::GetAt { revision, .. }, Reply::Got { entry: None, .. }) => {
                Err(Problem::missing_then(*revision))
            }
            (_, _, Reply::Got { entry: None, revision }) => Err(Problem::missing_key(revision)),
            // An old version never changes, so its expiry times do not apply.
            (Some(MemberRequest::Page(query)), Command::GetAt { .. }, Reply::Got { entry: Some(entry), .. }) => {
                self.page(store, query, Entry { expiry: None, ..entry }, 0)
            }
            (Some(MemberRequest::Page(query)), _, Reply::Got { entry: Some(entry), .. }) => {
                self.page(store, query, entry, store.now.wall_ms())
            }
            (_, _, Reply::Transaction { revision, replies, .. }) => {
                let replies: Vec<_> = replies.into_iter().flatten().collect();
                self.changed(store, revision, &replies).ok_or_else(Problem::internal)
            }
            (_, _, reply @ Reply::Answered { revision, .. }) => {
                self.changed(store, revision, &[reply]).ok_or_else(Problem::internal)
            }
            _ => Err(Problem::internal()),
        }
    }

    fn page(&self, store: StoreContext, query: &PageQuery, entry: Entry, now_ms: u64) -> Result<Response, Problem> {
        let Some(collection) = entry.collection.as_ref().filter(|collection| collection.kind() != Kind::PagedString)
        else {
            return Err(Problem::new(
                WRONG_TYPE,
                "the key holds a string, which has no members; read it at /v1/keys/KEY",
            ));
        };
        if let Some(detail) = query.mismatch(collection.kind()) {
            return Err(Problem::new(WRONG_TYPE, detail));
        }

        // The ETag does not determine a page, which also depends on the time and on `Accept`.
        if let Some(mut not_modified) = self.check_read_conditions(store, entry.revision)? {
            forbid_storing(&mut not_modified.headers);
            return Ok(not_modified);
        }

        let (members, cursor) =
            query.read(collection, now_ms).map_err(|damaged| Problem::internal().with_detail(damaged.to_string()))?;
        let page = MemberPage {
            value_type: ValueType::of(collection.kind()),
            length: page::length(collection, now_ms),
            size: entry.size() as u64,
            etag: store.etag(entry.revision),
            ttl_ms: store.ttl_ms(&entry),
            members,
            cursor,
        };

        let mut response = self.tagged(entry.revision, page.etag, &page);
        forbid_storing(&mut response.headers);
        Ok(response)
    }

    /// Returns `None` if none of the replies is that of an operation in `member_writes`. The others concern the key's expiry.
    fn changed(&self, store: StoreContext, revision: Revision, replies: &[Reply]) -> Option<Response> {
        let answer = replies.iter().find_map(|reply| match reply {
            Reply::Answered { answer, .. } => Some(answer),
            _ => None,
        })?;
        let is_change =
            |reply| matches!(reply, &Reply::Answered { changed: true, .. } | &Reply::Modified { changed: true, .. });

        let etag = if replies.iter().any(is_change) { store.etag(revision) } else { None };
        let result = MembersChanged::of_answer(answer, etag)?;
        Some(self.tagged(revision, result.etag, &result))
    }

    /// Builds the response to a copy or a rename.
    pub(crate) fn transferred(
        &self,
        store: StoreContext,
        to: &Key<'_>,
        revision: Revision,
        outcome: Transferred,
    ) -> Result<Response, Problem> {
        match outcome {
            Transferred::Done => {
                let etag = store.etag(revision);
                Ok(self.tagged(revision, etag, &SetItem { key: to.borrow(), etag }))
            }
            Transferred::NoSource => Err(Problem::missing_key(revision)),
            Transferred::TargetExists => Err(Problem::new(
                PRECONDITION_FAILED,
                "the destination key exists; nothing was changed. Add `replace=true` to overwrite it",
            )),
        }
    }

    /// Builds a response with a message and an `ETag` header.
    pub(crate) fn tagged(&self, revision: Revision, etag: Option<Etag>, message: &impl Message) -> Response {
        let mut response = self.message(revision, message);
        response.headers.push_etag(etag);
        response
    }

    /// Fails if a multi-get has found collections.
    pub(crate) fn check_strings(&self, command: &Command<'_>, entries: &[Option<Entry>]) -> Result<(), Problem> {
        let is_collection = |index: &usize| entries[*index].as_ref().is_some_and(|entry| entry.collection.is_some());
        let errors: Vec<_> = (0..entries.len()).filter(is_collection).map(|index| self.item(command, index)).collect();
        if errors.is_empty() { Ok(()) } else { Err(self.command_error(command, Error::WrongType).with_errors(errors)) }
    }

    /// Turns the headers of a value into those of a HEAD response for a collection.
    pub(crate) fn describe(collection: &Collection, headers: &mut HeaderLines) {
        let value_type = ValueType::of(collection.kind());
        let content_type = HeaderValue::from_maybe_shared(value_type.content_type().as_bytes().clone());
        headers.insert(&CONTENT_TYPE, &content_type.expect("a content type is a valid header value"));
        headers.insert(&CONTENT_LENGTH, &collection.member_bytes().into());
        headers.insert(&KVD_TYPE, &HeaderValue::from_static(value_type.name()));
        headers.insert(&ACCEPT_RANGES, &HeaderValue::from_static("none"));
    }
}
