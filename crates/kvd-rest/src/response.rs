//! Converts store replies to HTTP responses without copying values, and handles conditional reads, ranges and HEAD.
//!
//! The HTTP server sets Content-Length from the body. Only responses to HEAD set it here.

mod members;
mod value;

use bytes::Bytes;
use http::header::{ALLOW, CONTENT_LENGTH, LOCATION};
use http::{HeaderValue, Method, StatusCode};
use kvd_types::{Command, Entry, Etag, ItemFailure, Modify, Reply, Revision, Rule, Transaction};

use self::value::written_value;
use super::body::{
    BackupStats, BeginAnswer, ClientMemoryStats, CommitAnswer, DeletePrefixAnswer, Format, HistoryAnswer, ImportAnswer,
    IncrementAnswer, InfoAnswer, ListAnswer, Message, MultiDeleteAnswer, MultiSetAnswer, OpResult, ReloadAnswer,
    SetItem, StatsAnswer, TransactionAnswer, TtlAnswer, encode_entries,
};
use super::collections::MemberRequest;
use super::condition::TagList;
use super::consistency::Reads;
pub use super::header_lines::{HeaderLines, Response};
use super::problem::Problem;
use super::range::ByteRange;
pub use super::store::StoreContext;
use super::transaction;

/// The methods listed in the response to `OPTIONS *`.
pub(super) const SUPPORTED_METHODS: [Method; 5] =
    [Method::GET, Method::HEAD, Method::PUT, Method::POST, Method::DELETE];

/// The headers of every response that contains a value. They prevent browsers from running a stored HTML page under this
/// server's origin.
pub(super) const SANDBOX_LINES: &str = "x-content-type-options: nosniff\r\n\
    content-security-policy: default-src 'none'; sandbox\r\n\
    cross-origin-resource-policy: same-origin\r\n";

pub(super) const RANGES_LINE: &str = "accept-ranges: bytes\r\n";

/// The value to return in the response to a single-key write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Returning {
    Previous,
    New,
}

/// The request options that determine how the response is built.
#[derive(Clone, Debug)]
pub struct ResponseBuilder {
    pub(super) head: bool,
    pub(super) format: Format,
    /// Whether the request has `?enc=base64`.
    pub(super) base64: bool,
    /// The name of the request's item array, used in JSON pointers.
    pub(super) array: &'static str,
    /// The conditions and range of a GET, if it has any.
    pub(super) read: Option<Box<Read>>,
    /// Whether `If-Match` has a weak ETag, which never matches.
    pub(super) has_weak_etag: bool,
    /// The value to return from a write, if the request asks for one.
    pub(super) returning: Option<Returning>,
    /// Whether the request is an increment, which becomes a transaction if it has a TTL.
    pub(super) is_increment: bool,
    /// Whether the request accepts a read consistency level. `reads` is the level that it specifies.
    pub(super) is_read: bool,
    pub(super) reads: Option<Reads>,
    /// Present if the request reads or changes members of a collection.
    pub(super) members: Option<Box<MemberRequest>>,
}

impl Default for ResponseBuilder {
    fn default() -> Self {
        ResponseBuilder {
            head: false,
            format: Format::Json,
            base64: false,
            array: "items",
            read: None,
            has_weak_etag: false,
            returning: None,
            is_increment: false,
            is_read: true,
            reads: None,
            members: None,
        }
    }
}

/// The conditions and range of a GET.
#[derive(Clone, Debug)]
pub(super) struct Read {
    pub(super) if_match: Option<TagList>,
    pub(super) if_none_match: Option<TagList>,
    pub(super) range: Option<ByteRange>,
    /// The `If-Range` tag. `Some(None)` matches no version.
    pub(super) if_range: Option<Option<Etag>>,
}

impl ResponseBuilder {
    /// Builds the response to an executed command. Fails for outcomes that are errors only in HTTP: a missing key, a
    /// failed read condition or an unsatisfiable range.
    pub fn respond(&self, store: StoreContext, command: &Command<'_>, reply: Reply) -> Result<Response, Problem> {
        match (reply, command) {
            (reply, _) if self.members.is_some() => self.respond_with_members(store, command, reply),
            // The remaining TTL of an old version is meaningless, so omit it.
            (Reply::Got { entry: Some(entry), .. }, Command::GetAt { .. }) => {
                self.value(store, Entry { expiry: None, ..entry })
            }
            (Reply::Got { entry: None, .. }, Command::GetAt { revision, .. }) => Err(Problem::missing_then(*revision)),
            (Reply::Got { entry: Some(entry), .. }, Command::Peek { key }) => {
                Ok(self.message(entry.revision, &TtlAnswer::new(store, key, &entry)))
            }
            (Reply::Got { entry: Some(entry), .. }, _) => self.value(store, entry),
            (Reply::Got { entry: None, revision } | Reply::Deleted { found: false, revision }, _) => {
                Err(Problem::missing_key(revision))
            }
            (Reply::Deleted { found: true, revision }, _) => Ok(bodiless(StatusCode::NO_CONTENT, None, revision)),
            (Reply::Set { revision, created }, _) => {
                let status = if created { StatusCode::CREATED } else { StatusCode::NO_CONTENT };
                Ok(bodiless(status, store.etag(revision), revision))
            }
            (Reply::Modified { revision, entry, .. }, Command::Modify(modify)) => {
                self.modified(store, modify, revision, entry)
            }
            (Reply::MultiGot { revision, entries }, Command::MultiGet { keys, .. }) => {
                self.check_strings(command, &entries)?;
                Ok(self.encoded(revision, encode_entries(store, revision, keys, &entries, self.format, self.base64)))
            }
            (Reply::MultiSet { revision, created, replaced }, Command::MultiSet { sets }) => {
                Ok(self.message(revision, &MultiSetAnswer::new(store, revision, sets, created, replaced)))
            }
            (Reply::MultiDeleted { revision, deleted, missing }, _) => {
                let answer = MultiDeleteAnswer { revision, deleted: deleted as u64, missing: missing as u64 };
                Ok(self.message(revision, &answer))
            }
            (Reply::Page(page), Command::List(list)) => {
                Ok(self.message(page.revision, &ListAnswer::new(store, list.values, page)))
            }
            (Reply::History { revision, versions }, _) if versions.is_empty() => Err(Problem::no_history(revision)),
            (Reply::History { revision, versions }, Command::History { key }) => {
                Ok(self.message(revision, &HistoryAnswer { key: key.borrow(), items: versions }))
            }
            (Reply::RolledBack { revision }, Command::Rollback(rollback)) => {
                let etag = store.etag(revision);
                Ok(self.tagged(revision, etag, &SetItem { key: rollback.key.borrow(), etag }))
            }
            (Reply::Transferred { revision, outcome }, Command::Transfer(transfer)) => {
                self.transferred(store, &transfer.to, revision, outcome)
            }
            (Reply::SortedPage(page), Command::ListSorted(list)) => {
                let revision = page.revision;
                let answer = ListAnswer::sorted(store, list.values, list.delimiter.is_some(), page);
                Ok(self.message(revision, &answer))
            }
            (Reply::Transaction { revision, failed_checks, replies }, Command::Transaction(transaction)) => {
                let replies = replies.into_iter().collect::<Result<Vec<_>, _>>();
                let replies = replies.map_err(|error| self.command_error(command, error))?;
                match self.returning {
                    _ if self.is_increment => self.first_of(store, transaction, replies),
                    Some(returning) => self.returned(store, returning, replies),
                    None => self.transaction(store, transaction, revision, &failed_checks, replies),
                }
            }
            (Reply::Cleared { revision, deleted }, _) => Ok(self.deleted_all(revision, deleted)),
            (
                Reply::MultiGot { .. }
                | Reply::MultiSet { .. }
                | Reply::Modified { .. }
                | Reply::Transferred { .. }
                | Reply::Transaction { .. }
                | Reply::Page(_)
                | Reply::SortedPage(_)
                | Reply::History { .. }
                | Reply::Answered { .. }
                | Reply::RolledBack { .. },
                _,
            ) => Err(Problem::internal()),
        }
    }

    /// Builds the response to deleting all keys, or all keys with a prefix.
    pub fn deleted_all(&self, revision: Revision, deleted: u64) -> Response {
        self.message(revision, &DeletePrefixAnswer { deleted, revision })
    }

    /// Builds the 201 response for a new transaction.
    pub fn begun(&self, answer: &BeginAnswer) -> Response {
        let mut response = self.message(answer.revision, answer);
        response.status = StatusCode::CREATED;
        let location = format!("{}/{}", transaction::PATH, answer.id);
        response.headers.append(&LOCATION, &HeaderValue::try_from(location).expect("transaction IDs are ASCII"));
        response
    }

    pub fn committed(&self, revision: Revision) -> Response {
        self.message(revision, &CommitAnswer { revision })
    }

    /// Builds an empty 204 response.
    pub fn done(&self) -> Response {
        no_content()
    }

    /// Returns the request's read consistency level, or `default` if it specifies none.
    pub fn reads(&self, default: Reads) -> Reads {
        if self.is_read { self.reads.unwrap_or(default) } else { Reads::Linearizable }
    }

    /// Makes the read local. The caller must already have ensured that the local data is up to date.
    pub fn use_local_read(&mut self) {
        self.reads = Some(Reads::Local(Revision(0)));
    }

    /// Returns whether the request method is HEAD.
    pub fn is_head(&self) -> bool {
        self.head
    }

    /// Returns whether the request is `POST /v1/incr/{key}`.
    pub fn is_increment(&self) -> bool {
        self.is_increment
    }

    pub fn imported(&self, imported: &ImportAnswer) -> Response {
        self.message(imported.revision, imported)
    }

    pub fn stats(&self, stats: &StatsAnswer) -> Response {
        self.message(Revision(stats.revision), stats)
    }

    /// Like [`stats`](Self::stats), with the fields that describe the server instead of its store.
    pub fn server_stats(
        &self,
        stats: StatsAnswer,
        backup: Option<BackupStats>,
        client_memory: ClientMemoryStats,
    ) -> Response {
        self.stats(&StatsAnswer { backup, client_memory: Some(client_memory), ..stats })
    }

    pub fn tokens(&self, toml: String) -> Response {
        self.text("application/toml", toml.into())
    }

    pub fn info(&self, info: &InfoAnswer) -> Response {
        self.message(Revision(info.revision), info)
    }

    /// Builds the response to `GET /v1/cluster`, `GET /v1/health` or `GET /v1/partitions`.
    pub fn cluster(&self, revision: Revision, cluster: &impl Message) -> Response {
        self.message(revision, cluster)
    }

    /// Builds the response to a successful probe, with an optional warning. A failed probe returns a [`Problem`].
    pub fn probe(&self, warning: Option<&str>) -> Response {
        let warned = |warning| serde_json::json!({"status": "ok", "warning": warning}).to_string().into();
        let body = warning.map_or(Bytes::from_static(b"{\"status\":\"ok\"}"), warned);
        self.text(Format::Json.content_type(), body)
    }

    pub(super) fn text(&self, content_type: &'static str, body: Bytes) -> Response {
        let mut response = Response::new(StatusCode::OK, body);
        response.headers.push(b"content-type", content_type.as_bytes());
        self.finish(response)
    }

    /// Builds the response to a reload: 204 if all changes took effect, or 200 with the settings that need a restart.
    pub fn reloaded(&self, needs_restart: Vec<String>) -> Response {
        if needs_restart.is_empty() {
            return no_content();
        }
        self.text(Format::Json.content_type(), ReloadAnswer { needs_restart }.encode(Format::Json, false).into())
    }

    pub fn options(&self) -> Response {
        let mut response = Response::new(StatusCode::OK, Bytes::new());
        let methods = SUPPORTED_METHODS.each_ref().map(Method::as_str).join(", ");
        let methods = HeaderValue::try_from(methods).expect("method names are valid header values");
        response.headers.append(&ALLOW, &methods);
        response
    }

    /// Builds the 204 response for a completed snapshot at `revision`.
    pub fn snapshotted(&self, revision: Revision) -> Response {
        bodiless(StatusCode::NO_CONTENT, None, revision)
    }

    /// Builds the 202 response for work that continues in the background.
    pub fn accepted(&self) -> Response {
        self.finish(Response::new(StatusCode::ACCEPTED, Bytes::new()))
    }

    /// Returns whether a transaction is only the server's way to run a single-key request, so errors must not mention it.
    pub(super) fn is_wrapped(&self) -> bool {
        self.returning.is_some() || self.is_increment
    }

    /// Responds to the first command of a transaction that wraps a single-key request.
    fn first_of(
        &self,
        store: StoreContext,
        wrapper: &Transaction<'_>,
        replies: Vec<Reply>,
    ) -> Result<Response, Problem> {
        let reply = replies.into_iter().next().ok_or_else(Problem::internal)?;
        self.respond(store, &wrapper.commands[0], reply)
    }

    fn modified(
        &self,
        store: StoreContext,
        Modify { key, rule, .. }: &Modify<'_>,
        revision: Revision,
        entry: Option<Entry>,
    ) -> Result<Response, Problem> {
        let shown = |response| Ok(self.with_preference(response));
        match (rule, entry) {
            (Rule::Increment { .. }, Some(entry)) => {
                let answer = IncrementAnswer::new(store, key, &entry).ok_or_else(Problem::internal)?;
                shown(self.message(revision, &answer))
            }
            (Rule::Expire { .. }, None) => Err(Problem::missing_key(revision)),
            (Rule::Expire { .. }, Some(entry)) if self.returning.is_some() => {
                shown(self.tagged(revision, store.etag(entry.revision), &TtlAnswer::new(store, key, &entry)))
            }
            (Rule::Expire { .. }, Some(entry)) => {
                Ok(bodiless(StatusCode::NO_CONTENT, store.etag(entry.revision), revision))
            }
            _ => Err(Problem::internal()),
        }
    }

    fn transaction(
        &self,
        store: StoreContext,
        transaction: &Transaction<'_>,
        revision: Revision,
        failed_checks: &[ItemFailure],
        replies: Vec<Reply>,
    ) -> Result<Response, Problem> {
        let commands = transaction.branch(failed_checks.is_empty());
        let results = commands.iter().zip(replies).map(|(command, reply)| OpResult::new(store, command, reply));
        let results: Option<Vec<_>> = results.collect();
        let failed_checks = failed_checks.iter().map(|failure| failure.index as u64).collect();
        let results = results.filter(|results| results.len() == commands.len()).ok_or_else(Problem::internal)?;
        Ok(self.message(revision, &TransactionAnswer { revision, failed_checks, results }))
    }

    /// Builds the response to a write that returns the previous or new value.
    fn returned(&self, store: StoreContext, returning: Returning, replies: Vec<Reply>) -> Result<Response, Problem> {
        let mut replies = replies.into_iter();
        match (returning, replies.next(), replies.next()) {
            (Returning::Previous, Some(Reply::Got { entry, .. }), Some(written)) => {
                let (status_if_missing, etag, revision) = match written {
                    Reply::Set { revision, .. } => (StatusCode::CREATED, store.etag(revision), revision),
                    Reply::Deleted { revision, .. } => (StatusCode::NO_CONTENT, None, revision),
                    _ => return Err(Problem::internal()),
                };
                let Some(entry) = entry else { return Ok(bodiless(status_if_missing, etag, revision)) };
                // The body is the old value, but the ETag and revision describe the write.
                written_value(store, StatusCode::OK, etag, revision, entry)
            }
            (Returning::New, Some(Reply::Set { revision, created }), Some(Reply::Got { entry: Some(entry), .. })) => {
                let status = if created { StatusCode::CREATED } else { StatusCode::OK };
                let etag = store.etag(revision);
                Ok(self.with_preference(written_value(store, status, etag, revision, entry)?))
            }
            _ => Err(Problem::internal()),
        }
    }

    /// Adds `Preference-Applied` if the request asked for the new state.
    fn with_preference(&self, mut response: Response) -> Response {
        if self.returning == Some(Returning::New) {
            response.headers.push_lines("preference-applied: return=representation\r\n");
        }
        response
    }

    pub(super) fn message(&self, revision: Revision, message: &impl Message) -> Response {
        self.encoded(revision, message.encode(self.format, self.base64))
    }

    fn encoded(&self, revision: Revision, body: Vec<u8>) -> Response {
        let mut response = Response::new(StatusCode::OK, Bytes::from(body));
        response.headers.push(b"content-type", self.format.content_type().as_bytes());
        response.headers.push_lines("vary: accept\r\nx-content-type-options: nosniff\r\n");
        response.headers.push_revision(revision);
        self.finish(response)
    }

    /// For a HEAD request, removes the body and sets Content-Length to its length.
    pub(super) fn finish(&self, mut response: Response) -> Response {
        if self.head {
            let body = std::mem::take(&mut response.body);
            response.headers.append(&CONTENT_LENGTH, &HeaderValue::from(body.len()));
        }
        response
    }
}

fn no_content() -> Response {
    Response::new(StatusCode::NO_CONTENT, Bytes::new())
}

fn bodiless(status: StatusCode, etag: Option<Etag>, revision: Revision) -> Response {
    let mut response = Response::new(status, Bytes::new());
    response.headers.push_version(etag, revision);
    response
}
