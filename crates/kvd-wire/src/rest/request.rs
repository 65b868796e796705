//! A request's head to an [`Operation`]: which route, which key, under which conditions, and how the answer is to look.
//! Reads no body: what needs one waits as [`Put`], [`Batch`], [`Rollback`] or [`Begin`] until the session has it.

mod about;
mod scope;
mod waiting;

use http::{HeaderMap, Method, Uri};
use kvd_types::{Command, Condition, ContentType, Database, Delete, Key, Limit, Limits, Ttl};

pub(super) use about::{
    cluster, create_tokens, health, healthz, info, lead, metrics, openapi, partitions, readyz, reload, remove,
    revoke_token, snapshot, stats, tokens, whoami,
};
pub use scope::{is_about_keys, is_local, is_open};
pub use waiting::{Batch, Begin, Put};

use super::body::{Bounds, Format, Verb};
use super::code::{BAD_HEADER, BAD_KEY, BAD_QUERY, NO_SUCH_ROUTE, NOT_IMPLEMENTED, UNSUPPORTED};
use super::condition::{self, if_range_tag};
use super::database::Selection;
use super::export::Export;
use super::head::Head;
use super::history::Rollback;
use super::import::Import;
use super::negotiate::{answer_format, body_format};
use super::one_key;
use super::path::{BadKey, key_in_header};
use super::problem::Problem;
use super::query::{self, Query};
use super::range::ByteRange;
use super::reads;
use super::response::{self, Answer, Returning};
use super::route_path::Named;
use super::routes::{self, Body, Route};
use super::transaction::TransactionId;
use super::watch::Watch;

/// A request whose body, if it has one, is still to be read.
#[derive(Debug)]
pub struct Request<'a> {
    /// What to do. Keys are borrowed from the URL.
    pub operation: Operation<'a>,
    /// How to answer.
    pub answer: Answer,
    /// The open transaction that it is to be carried out in.
    pub transaction: Option<TransactionId>,
    /// Whether a body comes that [`check_idle_body`] is to see first.
    pub has_idle_body: bool,
}

/// Longest body that can say nothing, in bytes.
pub const IDLE_BODY_BYTES_MAX: usize = 64;

/// Whether a body says nothing: some libraries send an empty object with each DELETE.
///
/// # Errors
/// 400 when it says something, which would have to be ignored.
pub fn check_idle_body(body: &[u8]) -> Result<(), Problem> {
    let said: Vec<u8> = body.iter().copied().filter(|byte| !byte.is_ascii_whitespace()).collect();
    if matches!(&said[..], b"" | b"{}") { Ok(()) } else { Err(Problem::unexpected_body(&Method::DELETE)) }
}

/// What a request asks for.
#[derive(Debug)]
pub enum Operation<'a> {
    /// A command that is complete.
    Run(Command<'a>),
    /// A set of one key; the body is its value.
    Put(Put<'a>),
    /// A batch; the body says what of.
    Batch(Batch),
    /// A rollback of one key; the body says to which revision.
    Rollback(Rollback<'a>),
    /// `DELETE /v1/keys?prefix=`: all keys that begin so.
    DeletePrefix(Key<'a>),
    /// `POST /v1/tx`; the body says in which mode.
    Begin(Begin),
    /// `POST /v1/tx/{id}/commit`
    Commit(TransactionId),
    /// `DELETE /v1/tx/{id}`
    RollBack(TransactionId),
    /// `GET /v1/watch`
    Watch(Watch<'a>),
    /// `GET /v1/export`
    Export(Export<'a>),
    /// `POST /v1/import`; the body is the file, and never in memory as a whole. A database takes all its items.
    Import(Import, Option<Database>),
    /// `GET /v1/stats`
    Stats,
    /// `GET /metrics`: the same as Prometheus reads it.
    Metrics,
    /// `GET /v1/info`
    Info,
    /// `GET /v1/cluster`
    Cluster,
    /// `GET /v1/health`
    Health,
    /// `GET /v1/partitions`
    Partitions,
    /// `POST /v1/admin/lead`, with the member's number
    Lead(u64),
    /// `POST /v1/admin/remove`, likewise
    Remove(u64),
    /// `GET /v1/admin/tokens`
    Tokens,
    /// `POST /v1/admin/tokens`; the body says which
    CreateTokens,
    /// `DELETE /v1/admin/tokens`, by name
    RevokeToken(String),
    /// `GET /v1/whoami`
    Whoami,
    /// `POST /v1/admin/snapshot`
    Snapshot {
        /// The answer tells what has become of it.
        wait: bool,
    },
    /// `POST /v1/admin/reload`
    Reload,
    /// `GET /healthz`: whether the process serves at all.
    Healthz,
    /// `GET /readyz`: whether it serves what it is for.
    Readyz,
    /// `GET /openapi.json`
    OpenApi,
    /// `OPTIONS *`: whether this is a server of HTTP.
    Options,
}

impl Operation<'_> {
    /// Which limit bounds the body. None when there is none: a request that brings one all the same was refused.
    pub fn body_limit(&self) -> Option<Limit> {
        match self {
            Operation::Put(_) => Some(Limit::ValueBytes),
            Operation::Batch(_) | Operation::Rollback(_) | Operation::Begin(_) | Operation::CreateTokens => {
                Some(Limit::BatchBytes)
            }
            _ => None,
        }
    }
}

/// A request on its way to its route's function.
pub(super) struct Asked<'a, 'h> {
    method: &'h Method,
    named: Named<'a>,
    head: Head<'h>,
    headers: &'h HeaderMap,
    query: Query<'a>,
    selection: Option<Selection>,
    answer: Answer,
    limits: &'h Limits,
    /// The store has partitions.
    is_routed: bool,
}

/// Reads a request's head. `limits` bound the reading of a batch later; those on keys and values are for the store to hold.
///
/// # Errors
/// The answer to a request that can't be carried out, known before its body is read.
pub fn parse<'a>(
    method: &Method,
    uri: &'a Uri,
    headers: &'a HeaderMap,
    limits: &Limits,
) -> Result<Request<'a>, Problem> {
    parse_for(method, uri, headers, limits, false)
}

/// The same, where the store may have partitions. If `is_routed`, `Last-Event-ID` and the cursor of a list outside of
/// transactions are left for `partitions` to read.
///
/// # Errors
/// As [`parse`].
pub fn parse_for<'a>(
    method: &Method,
    uri: &'a Uri,
    headers: &'a HeaderMap,
    limits: &Limits,
    is_routed: bool,
) -> Result<Request<'a>, Problem> {
    if !routes::is_known(method) {
        return Err(Problem::new(
            NOT_IMPLEMENTED,
            "this server knows no such method; it takes GET, HEAD, PUT, POST and DELETE",
        ));
    }
    let path = uri.path();
    if method == Method::OPTIONS && matches!(path, "*" | "/") {
        // The server as a whole, which some balancers ask for by its root.
        let answer = Answer::default();
        return Ok(Request { operation: Operation::Options, answer, transaction: None, has_idle_body: false });
    }
    let Some((route, mut named)) = Route::find(path) else {
        let detail = "there is nothing here; keys are at /v1/keys/KEY, the server is at /v1/info";
        return Err(Problem::new(NO_SUCH_ROUTE, detail));
    };
    if let Named::Key(key @ Err(BadKey::NoBase64)) = &mut named
        && let Some(in_header) = key_in_header(headers)
    {
        *key = in_header;
    }
    let record = route.record(method).ok_or_else(|| Problem::method_not_allowed(&route.methods()))?;
    let mut query = Query::parse(query::of_request(uri, headers)?)?;
    if record.method == Method::GET {
        // Libraries in browsers put a number there, so that no cache has seen the URL.
        query.take("_");
    }
    let head = Head::read(headers)?;
    let takes_body = !matches!(record.body, Body::Nothing | Body::EmptyObject);
    let has_idle_body = head.has_body && !takes_body;
    if has_idle_body && record.body != Body::EmptyObject {
        return Err(Problem::unexpected_body(method));
    }
    if head.is_encoded && takes_body {
        return Err(Problem::encoded_body());
    }
    let transaction = match head.transaction {
        Some(_) if !record.is_in_transaction => {
            return Err(Problem::new(BAD_HEADER, "this is done outside of transactions; leave Kvd-Tx out"));
        }
        Some(name) => {
            Some(name.to_str().ok().and_then(|name| name.parse().ok()).ok_or_else(Problem::transaction_ended)?)
        }
        None => None,
    };
    let reads = if record.is_read { query.take_reads()? } else { None };
    if reads.is_some() && transaction.is_some() {
        return Err(reads::refuse_in_transaction());
    }
    let is_read = record.is_read && transaction.is_none();
    let answer = Answer { head: *method == Method::HEAD, is_read, reads, ..Answer::default() };
    let selection = query.take_selection(record.db)?;
    let mut asked = Asked { method, named, head, headers, query, selection, answer, limits, is_routed };
    let operation = (record.read)(&mut asked)?;
    asked.query.finish()?;
    if transaction.is_some() && matches!(operation, Operation::Run(Command::GetAt { .. })) {
        return Err(Problem::new(BAD_QUERY, "`rev` is read outside of transactions; leave it or Kvd-Tx out"));
    }
    Ok(Request { operation, answer: asked.answer, transaction, has_idle_body })
}

/// What a route's function makes of a request.
type Read<'a> = Result<Operation<'a>, Problem>;

impl<'a> Asked<'a, '_> {
    fn database(&self) -> Database {
        self.selection.and_then(Selection::one).unwrap_or_default()
    }

    fn run(&self, mut command: Command<'a>) -> Read<'a> {
        command.select(self.database());
        Ok(Operation::Run(command))
    }

    fn key(&mut self) -> Result<Key<'a>, Problem> {
        match std::mem::replace(&mut self.named, Named::Nothing) {
            Named::Key(Ok(key)) => Ok(key.in_database(self.database())),
            Named::Key(Err(why)) => Err(Problem::new(BAD_KEY, format!("the key in the URL: {why}"))),
            _ => Err(Problem::internal()),
        }
    }

    fn transaction(&self) -> Result<TransactionId, Problem> {
        match self.named {
            Named::Transaction(id) => id.ok_or_else(Problem::transaction_ended),
            _ => Err(Problem::internal()),
        }
    }

    /// What `If-Match` and `If-None-Match` ask of a write.
    fn condition(&mut self) -> Result<Condition, Problem> {
        condition::of_write(self.head.if_match.take(), self.head.if_none_match.take())
    }

    /// The answer is a message: JSON or CBOR, as `Accept` has it.
    fn answers_message(&mut self, default: Format) -> Result<(), Problem> {
        self.answer.format = answer_format(self.headers, default)?;
        Ok(())
    }

    /// The same where the request is one, too: the answer has its format.
    fn message_format(&mut self) -> Result<Format, Problem> {
        let format = body_format(self.head.content_type)?;
        self.answers_message(format)?;
        Ok(format)
    }

    fn batch(&mut self, verb: Verb) -> Read<'a> {
        if self.head.if_match.is_some() || self.head.if_none_match.is_some() {
            return Err(Problem::new(BAD_HEADER, "the conditions of a batch stand in its items, as `if`"));
        }
        let format = self.message_format()?;
        Ok(Operation::Batch(Batch { verb, format, bounds: Bounds::from(self.limits), database: self.database() }))
    }
}

pub(super) fn get<'a>(asked: &mut Asked<'a, '_>) -> Read<'a> {
    let key = asked.key()?;
    asked.answer.read = read(&mut asked.head, asked.method);
    Ok(Operation::Run(match asked.query.take_revision("rev")? {
        Some(revision) => Command::GetAt { key, revision },
        None => Command::Get { key },
    }))
}

/// What a GET or HEAD asks besides the value; none is the plain case. Ranges are defined for GET alone.
fn read(head: &mut Head<'_>, method: &Method) -> Option<Box<response::Read>> {
    let range = head.range.filter(|_| method == Method::GET).and_then(ByteRange::parse);
    if head.if_match.is_none() && head.if_none_match.is_none() && range.is_none() {
        return None;
    }
    Some(Box::new(response::Read {
        if_match: head.if_match.take(),
        if_none_match: head.if_none_match.take(),
        range,
        if_range: head.if_range.map(if_range_tag),
    }))
}

pub(super) fn put<'a>(asked: &mut Asked<'a, '_>) -> Read<'a> {
    let key = asked.key()?;
    if asked.head.content_range.is_some() {
        return Err(Problem::new(UNSUPPORTED, "a PUT sets the whole value; Content-Range is not supported"));
    }
    let content_type = asked.head.content_type.map(|value| ContentType::new(value.as_bytes())).transpose();
    let content_type = content_type.map_err(|why| Problem::new(BAD_HEADER, format!("Content-Type: {why}")))?;
    let ttl = one_key::ttl(asked.head.ttl, &mut asked.query)?.unwrap_or_default();
    let condition = asked.condition()?;
    let returning = one_key::returning(asked.head.wants_representation, &mut asked.query)?;
    asked.answer.returning = returning;
    let content_type = content_type.filter(|given| given.as_str() != ContentType::DEFAULT);
    Ok(Operation::Put(Put { key, content_type, ttl, condition, returning }))
}

pub(super) fn delete<'a>(asked: &mut Asked<'a, '_>) -> Read<'a> {
    let (key, condition) = (asked.key()?, asked.condition()?);
    // Nothing is left to be shown of a key that is deleted.
    asked.answer.returning = one_key::returning(false, &mut asked.query)?;
    let delete = Command::Delete(Delete { key: key.clone(), condition });
    Ok(Operation::Run(one_key::with_read(delete, key, asked.answer.returning)))
}

pub(super) fn get_many<'a>(asked: &mut Asked<'a, '_>) -> Read<'a> {
    asked.answer.base64 = asked.query.take_base64()?;
    asked.batch(Verb::Get)
}

pub(super) fn set_many<'a>(asked: &mut Asked<'a, '_>) -> Read<'a> {
    asked.batch(Verb::Set)
}

pub(super) fn delete_many<'a>(asked: &mut Asked<'a, '_>) -> Read<'a> {
    asked.batch(Verb::Delete)
}

pub(super) fn transact<'a>(asked: &mut Asked<'a, '_>) -> Read<'a> {
    asked.answer.base64 = asked.query.take_base64()?;
    asked.batch(Verb::Transact)
}

pub(super) fn list<'a>(asked: &mut Asked<'a, '_>) -> Read<'a> {
    asked.answers_message(Format::Json)?;
    asked.answer.base64 = asked.query.take_base64()?;
    if asked.is_routed && asked.head.transaction.is_none() {
        asked.query.take("cursor");
    }
    let list = asked.query.take_list()?;
    asked.run(list)
}

pub(super) fn delete_prefix<'a>(asked: &mut Asked<'a, '_>) -> Read<'a> {
    asked.answers_message(Format::Json)?;
    if asked.head.if_match.is_some() || asked.head.if_none_match.is_some() {
        return Err(Problem::new(BAD_HEADER, "keys that are deleted by their prefix take no condition"));
    }
    match asked.query.take_deletion()? {
        Some(prefix) => Ok(Operation::DeletePrefix(prefix.in_database(asked.database()))),
        None => asked.run(Command::Clear),
    }
}

pub(super) fn ttl<'a>(asked: &mut Asked<'a, '_>) -> Read<'a> {
    asked.answers_message(Format::Json)?;
    Ok(Operation::Run(Command::Peek { key: asked.key()? }))
}

pub(super) fn set_ttl<'a>(asked: &mut Asked<'a, '_>) -> Read<'a> {
    let (key, condition) = changed(asked)?;
    Ok(Operation::Run(one_key::expire(key, asked.head.ttl, &mut asked.query, condition)?))
}

pub(super) fn delete_ttl<'a>(asked: &mut Asked<'a, '_>) -> Read<'a> {
    let (key, condition) = changed(asked)?;
    Ok(Operation::Run(one_key::with_expiry(key, Ttl::None, condition)))
}

pub(super) fn increment<'a>(asked: &mut Asked<'a, '_>) -> Read<'a> {
    let (key, condition) = changed(asked)?;
    Ok(Operation::Run(one_key::increment(key, &mut asked.query, condition)?))
}

/// A key that is changed, on which condition, and whether the answer is to show it.
fn changed<'a>(asked: &mut Asked<'a, '_>) -> Result<(Key<'a>, Condition), Problem> {
    asked.answers_message(Format::Json)?;
    asked.answer.returning = asked.head.wants_representation.then_some(Returning::New);
    Ok((asked.key()?, asked.condition()?))
}

pub(super) fn history<'a>(asked: &mut Asked<'a, '_>) -> Read<'a> {
    asked.answers_message(Format::Json)?;
    Ok(Operation::Run(Command::History { key: asked.key()? }))
}

pub(super) fn rollback<'a>(asked: &mut Asked<'a, '_>) -> Read<'a> {
    let format = asked.message_format()?;
    let (condition, key) = (asked.condition()?, asked.key()?);
    Ok(Operation::Rollback(Rollback::new(key, condition, format)))
}

pub(super) fn begin<'a>(asked: &mut Asked<'a, '_>) -> Read<'a> {
    Ok(Operation::Begin(Begin { database: asked.selection.and_then(Selection::one), format: asked.message_format()? }))
}

pub(super) fn commit<'a>(asked: &mut Asked<'a, '_>) -> Read<'a> {
    asked.answers_message(Format::Json)?;
    asked.transaction().map(Operation::Commit)
}

pub(super) fn abort<'a>(asked: &mut Asked<'a, '_>) -> Read<'a> {
    asked.transaction().map(Operation::RollBack)
}

pub(super) fn watch<'a>(asked: &mut Asked<'a, '_>) -> Read<'a> {
    let watch = Watch::read(asked.database(), &mut asked.query, asked.headers)?;
    Ok(Operation::Watch(if asked.is_routed { watch } else { watch.resumed(asked.headers)? }))
}

pub(super) fn export<'a>(asked: &mut Asked<'a, '_>) -> Read<'a> {
    Export::read(asked.selection, &mut asked.query, asked.headers).map(Operation::Export)
}

pub(super) fn import<'a>(asked: &mut Asked<'a, '_>) -> Read<'a> {
    asked.answers_message(Format::Json)?;
    Ok(Operation::Import(Import::read(&mut asked.query, asked.headers)?, asked.selection.and_then(Selection::one)))
}
