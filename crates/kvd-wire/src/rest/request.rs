//! Parses a request head into an [`Operation`] and the options for its response. Operations that need a body are
//! returned as [`Put`], [`Batch`], [`Rollback`] or [`Begin`], which the server completes after reading the body.

mod admin;
pub(super) mod endpoint;
mod pending;
pub(super) mod routes;
mod scope;

use http::{HeaderMap, Method, Uri};
use kvd_types::{Command, Condition, ContentType, Database, Delete, Key, Limit, Limits, Ttl};

pub use pending::{Batch, Begin, Put};
pub use scope::{is_about_keys, is_local, is_public, operation_index, operations};

use self::endpoint::Body;
use self::routes::Route;
use super::body::{Bounds, Format, Verb};
use super::code::{BAD_HEADER, BAD_KEY, BAD_QUERY, NO_SUCH_ROUTE, NOT_IMPLEMENTED, UNSUPPORTED};
use super::condition::{self, if_range_tag};
use super::consistency;
use super::database::Selection;
use super::export::Export;
use super::head::Head;
use super::history::Rollback;
use super::import::Import;
use super::member_writes::PendingChange;
use super::negotiate::{body_format, response_format};
use super::path::{BadKey, key_in_header};
use super::problem::Problem;
use super::query::{self, Query};
use super::range::ByteRange;
use super::response::{self, ResponseBuilder, Returning};
use super::route_path::PathParam;
use super::single_key;
use super::transaction::TransactionId;
use super::watch::Watch;

/// A parsed request whose body has not been read yet.
#[derive(Debug)]
pub struct Request<'a> {
    /// The operation to execute. Its keys are borrowed from the URL.
    pub operation: Operation<'a>,
    pub response_builder: ResponseBuilder,
    /// The open transaction in which to execute the operation.
    pub transaction: Option<TransactionId>,
    /// The name under which the request may write to a read-only store.
    pub writer: Option<&'a str>,
    /// Whether the request has an unneeded body that must pass [`check_unused_body`].
    pub has_unused_body: bool,
}

/// The maximum length of a body that counts as empty, in bytes.
pub const UNUSED_BODY_BYTES_MAX: usize = 64;

/// Accepts an empty body or `{}`, which some libraries send with every DELETE. Any other body fails with 400 rather
/// than being ignored.
pub fn check_unused_body(body: &[u8]) -> Result<(), Problem> {
    let said: Vec<u8> = body.iter().copied().filter(|byte| !byte.is_ascii_whitespace()).collect();
    if matches!(&said[..], b"" | b"{}") { Ok(()) } else { Err(Problem::unexpected_body(&Method::DELETE)) }
}

/// The operation that a request asks for.
#[derive(Debug)]
pub enum Operation<'a> {
    /// A command that can be executed without a request body.
    Run(Command<'a>),
    /// A write of one key, whose value is the request body.
    Put(Put<'a>),
    /// A batch or transaction, whose items are in the body.
    Batch(Batch),
    /// A rollback of one key, whose target revision is in the body.
    Rollback(Rollback<'a>),
    /// A request to add or remove the members that are in the body.
    ChangeMembers(PendingChange),
    /// `DELETE /v1/keys?prefix=`
    DeletePrefix(Key<'a>),
    /// `POST /v1/tx`, with the mode in the body.
    Begin(Begin),
    /// `POST /v1/tx/{id}/commit`
    Commit(TransactionId),
    /// `DELETE /v1/tx/{id}`
    RollBack(TransactionId),
    /// `GET /v1/watch`
    Watch(Watch<'a>),
    /// `GET /v1/export`
    Export(Export<'a>),
    /// `POST /v1/import`, with an optional target database. The body is streamed.
    Import(Import, Option<Database>),
    /// `GET /v1/stats`
    Stats,
    /// `GET /metrics`
    Metrics,
    /// `GET /v1/samples`, with the time after which to start.
    Samples(u64),
    /// `GET /v1/popular`, with the maximum number of keys.
    Popular(usize),
    /// `GET /v1/slow`, with the maximum number of entries.
    Slow(usize),
    /// `DELETE /v1/slow`
    ClearSlow,
    /// `GET /v1/info`
    Info,
    /// `GET /v1/cluster`
    Cluster,
    /// `GET /v1/health`
    Health,
    /// `GET /v1/partitions`
    Partitions,
    /// `POST /v1/admin/lead`, with the member ID.
    Lead(u64),
    /// `POST /v1/admin/remove`, with the member ID.
    Remove(u64),
    /// `GET /v1/admin/tokens`
    Tokens,
    /// `POST /v1/admin/tokens`, with the tokens in the body.
    CreateTokens,
    /// `DELETE /v1/admin/tokens`, with the token name.
    RevokeToken(String),
    /// `GET /v1/admin/access`
    Access,
    /// `PUT /v1/admin/access`, with the mode in the body.
    SetAccess,
    /// `GET /v1/whoami`
    Whoami,
    /// `POST /v1/admin/snapshot`
    Snapshot {
        /// Whether to respond only after the snapshot has finished.
        wait: bool,
    },
    /// `POST /v1/admin/reload`
    Reload,
    /// `GET /v1/admin/settings`
    Settings,
    /// `GET /healthz`, the liveness probe.
    Healthz,
    /// `GET /readyz`, the readiness probe.
    Readyz,
    /// `GET /readyz?synced`, the readiness probe for rolling updates.
    Synced,
    /// `GET /openapi.json`
    OpenApi,
    /// `OPTIONS *` or `OPTIONS /`
    Options,
}

impl Operation<'_> {
    /// Returns whether the operation reads or writes keys, as opposed to describing or administering the server.
    pub fn uses_keys(&self) -> bool {
        use Operation::{Batch, Begin, Commit, DeletePrefix, Export, Import, Put, RollBack, Rollback, Run, Watch};
        let is_command =
            matches!(self, Run(_) | Put(_) | Batch(_) | Rollback(_) | DeletePrefix(_) | Self::ChangeMembers(_));
        is_command || matches!(self, Begin(_) | Commit(_) | RollBack(_) | Watch(_) | Export(_) | Import(..))
    }

    /// Returns the limit on the size of the buffered body, or `None` if the operation buffers no body.
    pub fn body_limit(&self) -> Option<Limit> {
        match self {
            Operation::Put(_) => Some(Limit::ValueBytes),
            Operation::Batch(_)
            | Operation::ChangeMembers(_)
            | Operation::Rollback(_)
            | Operation::Begin(_)
            | Operation::SetAccess
            | Operation::CreateTokens => Some(Limit::BatchBytes),
            _ => None,
        }
    }
}

/// The partly parsed request that is passed to a route's parser.
struct RouteInput<'a, 'h> {
    method: &'h Method,
    named: PathParam<'a>,
    head: Head<'h>,
    headers: &'h HeaderMap,
    query: Query<'a>,
    selection: Option<Selection>,
    answer: ResponseBuilder,
    limits: &'h Limits,
    /// Whether the store has partitions.
    is_routed: bool,
}

/// Parses a request head. `limits` are applied later, when a batch body is decoded; the store enforces the key and
/// value size limits.
pub fn parse<'a>(
    method: &Method,
    uri: &'a Uri,
    headers: &'a HeaderMap,
    limits: &Limits,
) -> Result<Request<'a>, Problem> {
    parse_for(method, uri, headers, limits, false)
}

/// Like [`parse`], but also for a store with partitions. If `is_routed` is set, `Last-Event-ID` and list cursors
/// outside transactions are left for `partitions` to parse.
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
            "unknown method: this server supports GET, HEAD, PUT, POST and DELETE",
        ));
    }
    let path = uri.path();
    if method == Method::OPTIONS && matches!(path, "*" | "/") {
        // Some load balancers probe with `OPTIONS /` instead of `OPTIONS *`.
        let response_builder = ResponseBuilder::default();
        return Ok(Request {
            operation: Operation::Options,
            response_builder,
            transaction: None,
            writer: None,
            has_unused_body: false,
        });
    }
    let Some((route, mut named)) = Route::find(path) else {
        let detail = "no such route; keys are at /v1/keys/KEY, and server information is at /v1/info";
        return Err(Problem::new(NO_SUCH_ROUTE, detail));
    };
    if let PathParam::Key(key @ Err(BadKey::NoBase64)) = &mut named
        && let Some(in_header) = key_in_header(headers)
    {
        *key = in_header;
    }
    let record = route.record(method).ok_or_else(|| Problem::method_not_allowed(&route.methods()))?;
    let mut query = Query::parse(query::of_request(uri, headers)?)?;
    if record.method == Method::GET {
        // Browser libraries add this parameter to bypass caches.
        query.take("_");
    }
    let head = Head::read(headers)?;
    if head.ttl.is_some() && record.refuses_ttl {
        return Err(Problem::new(
            BAD_HEADER,
            "this route does not accept Kvd-TTL; set the key's expiry with PUT /v1/ttl/{key}",
        ));
    }
    let takes_body = !matches!(record.body, Body::Nothing | Body::EmptyObject);
    let has_unused_body = head.has_body && !takes_body;
    if has_unused_body && record.body != Body::EmptyObject {
        return Err(Problem::unexpected_body(method));
    }
    if head.is_encoded && takes_body {
        return Err(Problem::encoded_body());
    }
    let transaction = match head.transaction {
        Some(_) if !record.is_in_transaction => {
            return Err(Problem::new(BAD_HEADER, "this request cannot run in a transaction; omit the Kvd-Tx header"));
        }
        Some(name) => {
            Some(name.to_str().ok().and_then(|name| name.parse().ok()).ok_or_else(Problem::transaction_ended)?)
        }
        None => None,
    };
    let is_in_transaction = transaction.is_some() || matches!(record.name, "begin" | "commit");
    let writer = head.writer.map(|value| super::access::writer(value, is_in_transaction)).transpose()?;
    let reads = if record.is_read { query.take_reads()? } else { None };
    if reads.is_some() && transaction.is_some() {
        return Err(consistency::refuse_in_transaction());
    }
    let is_read = record.is_read && transaction.is_none();
    let response_builder =
        ResponseBuilder { head: *method == Method::HEAD, is_read, reads, ..ResponseBuilder::default() };
    let selection = query.take_selection(record.db)?;
    let mut asked =
        RouteInput { method, named, head, headers, query, selection, answer: response_builder, limits, is_routed };
    let operation = (record.read)(&mut asked)?;
    asked.query.finish()?;
    if transaction.is_some() && matches!(operation, Operation::Run(Command::GetAt { .. })) {
        return Err(Problem::new(BAD_QUERY, "`rev` cannot be used in a transaction; omit either `rev` or Kvd-Tx"));
    }
    Ok(Request { operation, response_builder: asked.answer, transaction, writer, has_unused_body })
}

type Read<'a> = Result<Operation<'a>, Problem>;

impl<'a> RouteInput<'a, '_> {
    fn database(&self) -> Database {
        self.selection.and_then(Selection::one).unwrap_or_default()
    }

    fn run(&self, mut command: Command<'a>) -> Read<'a> {
        command.select(self.database());
        Ok(Operation::Run(command))
    }

    fn key(&mut self) -> Result<Key<'a>, Problem> {
        match std::mem::replace(&mut self.named, PathParam::Nothing) {
            PathParam::Key(Ok(key)) => Ok(key.in_database(self.database())),
            PathParam::Key(Err(why)) => Err(Problem::new(BAD_KEY, format!("invalid key in the URL: {why}"))),
            _ => Err(Problem::internal()),
        }
    }

    fn transaction(&self) -> Result<TransactionId, Problem> {
        match self.named {
            PathParam::Transaction(id) => id.ok_or_else(Problem::transaction_ended),
            _ => Err(Problem::internal()),
        }
    }

    /// Returns the write condition from `If-Match` and `If-None-Match`.
    fn condition(&mut self) -> Result<Condition, Problem> {
        condition::of_write(self.head.if_match.take(), self.head.if_none_match.take())
    }

    /// Negotiates the response format from `Accept`.
    fn negotiate_response(&mut self, default: Format) -> Result<(), Problem> {
        self.answer.format = response_format(self.headers, default)?;
        Ok(())
    }

    /// Returns the format of the request body, and makes it the default for the response.
    fn message_format(&mut self) -> Result<Format, Problem> {
        let format = body_format(self.head.content_type)?;
        self.negotiate_response(format)?;
        Ok(format)
    }

    fn batch(&mut self, verb: Verb) -> Read<'a> {
        if self.head.if_match.is_some() || self.head.if_none_match.is_some() {
            return Err(Problem::new(
                BAD_HEADER,
                "a batch does not accept If-Match or If-None-Match; put conditions \
                 in the `if` field of its items",
            ));
        }
        let format = self.message_format()?;
        let ttl = if verb == Verb::Set { single_key::ttl(self.head.ttl, &mut self.query)? } else { None };
        Ok(Operation::Batch(Batch { verb, format, ttl, bounds: Bounds::from(self.limits), database: self.database() }))
    }
}

fn get<'a>(asked: &mut RouteInput<'a, '_>) -> Read<'a> {
    let key = asked.key()?;
    asked.answer.read = read(&mut asked.head, asked.method);
    Ok(Operation::Run(match asked.query.take_revision("rev")? {
        Some(revision) => Command::GetAt { key, revision },
        None => Command::Get { key },
    }))
}

/// Returns the conditions and range of a GET or HEAD, or `None` if it has neither. Ranges apply only to GET.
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

fn put<'a>(asked: &mut RouteInput<'a, '_>) -> Read<'a> {
    let key = asked.key()?;
    if asked.head.content_range.is_some() {
        return Err(Problem::new(UNSUPPORTED, "PUT replaces the entire value; Content-Range is not supported"));
    }
    let content_type = asked.head.content_type.map(|value| ContentType::new(value.as_bytes())).transpose();
    let content_type = content_type.map_err(|why| Problem::new(BAD_HEADER, format!("Content-Type: {why}")))?;
    let ttl = single_key::ttl(asked.head.ttl, &mut asked.query)?.unwrap_or_default();
    let condition = asked.condition()?;
    let returning = single_key::returning(asked.head.wants_representation, &mut asked.query)?;
    asked.answer.returning = returning;
    let content_type = content_type.filter(|given| given.as_str() != ContentType::DEFAULT);
    Ok(Operation::Put(Put { key, content_type, ttl, condition, returning }))
}

fn delete<'a>(asked: &mut RouteInput<'a, '_>) -> Read<'a> {
    let (key, condition) = (asked.key()?, asked.condition()?);
    // A deleted key has no new value to return.
    asked.answer.returning = single_key::returning(false, &mut asked.query)?;
    let delete = Command::Delete(Delete { key: key.clone(), condition });
    Ok(Operation::Run(single_key::with_read(delete, key, asked.answer.returning)))
}

fn get_many<'a>(asked: &mut RouteInput<'a, '_>) -> Read<'a> {
    asked.answer.base64 = asked.query.take_base64()?;
    asked.batch(Verb::Get)
}

fn set_many<'a>(asked: &mut RouteInput<'a, '_>) -> Read<'a> {
    asked.batch(Verb::Set)
}

fn delete_many<'a>(asked: &mut RouteInput<'a, '_>) -> Read<'a> {
    asked.batch(Verb::Delete)
}

fn transact<'a>(asked: &mut RouteInput<'a, '_>) -> Read<'a> {
    asked.answer.base64 = asked.query.take_base64()?;
    asked.batch(Verb::Transact)
}

fn list<'a>(asked: &mut RouteInput<'a, '_>) -> Read<'a> {
    asked.negotiate_response(Format::Json)?;
    asked.answer.base64 = asked.query.take_base64()?;
    if asked.is_routed && asked.head.transaction.is_none() {
        asked.query.take("cursor");
    }
    let list = asked.query.take_list()?;
    asked.run(list)
}

fn delete_prefix<'a>(asked: &mut RouteInput<'a, '_>) -> Read<'a> {
    asked.negotiate_response(Format::Json)?;
    if asked.head.if_match.is_some() || asked.head.if_none_match.is_some() {
        return Err(Problem::new(BAD_HEADER, "deleting by prefix does not accept If-Match or If-None-Match"));
    }
    match asked.query.take_deletion()? {
        Some(prefix) => Ok(Operation::DeletePrefix(prefix.in_database(asked.database()))),
        None => asked.run(Command::Clear),
    }
}

fn ttl<'a>(asked: &mut RouteInput<'a, '_>) -> Read<'a> {
    asked.negotiate_response(Format::Json)?;
    Ok(Operation::Run(Command::Peek { key: asked.key()? }))
}

fn set_ttl<'a>(asked: &mut RouteInput<'a, '_>) -> Read<'a> {
    let (key, condition) = changed(asked)?;
    Ok(Operation::Run(single_key::expire(key, asked.head.ttl, &mut asked.query, condition)?))
}

fn delete_ttl<'a>(asked: &mut RouteInput<'a, '_>) -> Read<'a> {
    let (key, condition) = changed(asked)?;
    Ok(Operation::Run(single_key::with_expiry(key, Ttl::None, condition)))
}

fn increment<'a>(asked: &mut RouteInput<'a, '_>) -> Read<'a> {
    let (key, condition) = changed(asked)?;
    asked.answer.is_increment = true;
    Ok(Operation::Run(single_key::increment(key, asked.head.ttl, &mut asked.query, condition)?))
}

/// Parses the key, condition and response options of a request that modifies one key.
fn changed<'a>(asked: &mut RouteInput<'a, '_>) -> Result<(Key<'a>, Condition), Problem> {
    asked.negotiate_response(Format::Json)?;
    asked.answer.returning = asked.head.wants_representation.then_some(Returning::New);
    Ok((asked.key()?, asked.condition()?))
}

fn history<'a>(asked: &mut RouteInput<'a, '_>) -> Read<'a> {
    asked.negotiate_response(Format::Json)?;
    Ok(Operation::Run(Command::History { key: asked.key()? }))
}

fn rollback<'a>(asked: &mut RouteInput<'a, '_>) -> Read<'a> {
    let format = asked.message_format()?;
    let (condition, key) = (asked.condition()?, asked.key()?);
    Ok(Operation::Rollback(Rollback::new(key, condition, format)))
}

fn begin<'a>(asked: &mut RouteInput<'a, '_>) -> Read<'a> {
    Ok(Operation::Begin(Begin { database: asked.selection.and_then(Selection::one), format: asked.message_format()? }))
}

fn commit<'a>(asked: &mut RouteInput<'a, '_>) -> Read<'a> {
    asked.negotiate_response(Format::Json)?;
    asked.transaction().map(Operation::Commit)
}

fn abort<'a>(asked: &mut RouteInput<'a, '_>) -> Read<'a> {
    asked.transaction().map(Operation::RollBack)
}

fn watch<'a>(asked: &mut RouteInput<'a, '_>) -> Read<'a> {
    let watch = Watch::read(asked.database(), &mut asked.query, asked.headers)?;
    Ok(Operation::Watch(if asked.is_routed { watch } else { watch.resumed(asked.headers)? }))
}

fn export<'a>(asked: &mut RouteInput<'a, '_>) -> Read<'a> {
    Export::read(asked.selection, &mut asked.query, asked.headers).map(Operation::Export)
}

fn import<'a>(asked: &mut RouteInput<'a, '_>) -> Read<'a> {
    asked.negotiate_response(Format::Json)?;
    Ok(Operation::Import(Import::read(&mut asked.query, asked.headers)?, asked.selection.and_then(Selection::one)))
}
