//! Parses a request head into an [`RequestKind`] and the options for its response. Operations that need a body are
//! returned as [`Put`], [`Batch`], [`Rollback`] or [`Begin`], which the server completes after reading the body.

mod admin;
pub(super) mod endpoint;
pub(super) mod head;
mod pending;
pub(super) mod routes;
mod scope;

use http::{HeaderMap, Method, Uri};
use kvd_types::{Command, Condition, ContentType, Database, Delete, Key, Limit, Limits, Ttl};

pub use head::RequestHead;
pub use pending::{Batch, Begin, Put};
pub use scope::operations;

use self::endpoint::Body;
use super::body::{Bounds, Format, Verb};
use super::code::{BAD_HEADER, BAD_KEY, BAD_QUERY, NO_SUCH_ROUTE, NOT_IMPLEMENTED, UNSUPPORTED};
use super::condition::{self, TagList, if_range_tag};
use super::consistency;
use super::database::Selection;
use super::export::Export;
use super::head::Head;
use super::headers::Headers;
use super::history::Rollback;
use super::import::Import;
use super::member_writes::PendingChange;
use super::negotiate::{body_format, response_format};
use super::path::{BadKey, key_in_header};
use super::problem::Problem;
use super::query::Query;
use super::queue::{Acknowledgement, ListPop};
use super::range::ByteRange;
use super::redis::{RedisRequest, Subscription};
use super::response::{self, ResponseBuilder, Returning};
use super::route_path::PathParam;
use super::single_key;
use super::transaction::TransactionId;
use super::watch::Watch;

/// A parsed request whose body has not been read yet.
#[derive(Debug)]
pub struct Request<'a> {
    /// The operation to execute. Its keys are borrowed from the URL.
    pub operation: RequestKind<'a>,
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
    let content: Vec<u8> = body.iter().copied().filter(|byte| !byte.is_ascii_whitespace()).collect();
    if matches!(&content[..], b"" | b"{}") { Ok(()) } else { Err(Problem::unexpected_body(&Method::DELETE)) }
}

impl Request<'_> {
    /// Works like [`check_unused_body`], but also accepts the empty array that Upstash's client sends with a subscription.
    pub fn check_unused_body(&self, body: &[u8]) -> Result<(), Problem> {
        match self.operation {
            RequestKind::Subscribe(_) if body == b"[]" => Ok(()),
            RequestKind::Subscribe(_) => check_unused_body(body).map_err(|_| Problem::unexpected_body(&Method::POST)),
            _ => check_unused_body(body),
        }
    }
}

/// The operation that a request asks for.
#[derive(Debug)]
pub enum RequestKind<'a> {
    /// A command that can be executed without a request body.
    Run(Command<'a>),
    /// A write of one key, whose value is the request body.
    Put(Put<'a>),
    /// A batch or transaction, whose items are in the body.
    Batch(Batch),
    /// A rollback of one key, whose target revision is in the body.
    Rollback(Rollback<'a>),
    /// A request to add, remove or increment the members that are in the body.
    ChangeMembers(PendingChange),
    /// `POST /v1/pop/{key}` with `wait` or `to`.
    ListPop(Box<ListPop>),
    /// `POST /v1/remove/{key}?once=true`, with the element in the body.
    Acknowledge(Acknowledgement),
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
    /// `POST /v1/redis` or a route below it, with the commands in the body.
    Redis(RedisRequest),
    /// `POST /v1/redis/subscribe/{names}` or `POST /v1/redis/psubscribe/{names}`
    Subscribe(Subscription),
    /// A request to `/v1/functions`, with any new libraries in the body.
    Functions(crate::functions::FunctionsRequest),
    /// `GET /v1/stats`
    Stats,
    /// `GET /v1/stats?local=true`
    LocalStats,
    /// `GET /v1/stats/totals`
    Totals,
    /// `GET /metrics`
    Metrics,
    /// A request about recent activity, with the ID of the member that `?member=` selects.
    Activity(crate::activity::ActivityRequest, Option<u64>),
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
    /// `GET /readyz?reads`, which is `Synced` but tolerates a full disk.
    Readable,
    /// `GET /openapi.json`
    OpenApi,
    /// `OPTIONS *` or `OPTIONS /`
    Options,
}

impl RequestKind<'_> {
    /// Returns whether the operation uses keys or channels, as opposed to describing or administering the server.
    pub fn uses_keys(&self) -> bool {
        use RequestKind::{Batch, Begin, Commit, DeletePrefix, Export, Import, Put, RollBack, Rollback, Run, Watch};
        let is_command =
            matches!(self, Run(_) | Put(_) | Batch(_) | Rollback(_) | DeletePrefix(_) | Self::ChangeMembers(_));
        let is_of_queue = matches!(self, Self::ListPop(_) | Self::Acknowledge(_));
        is_command
            || is_of_queue
            || matches!(self, Self::Subscribe(_))
            || matches!(self, Begin(_) | Commit(_) | RollBack(_) | Watch(_) | Export(_) | Import(..) | Self::Redis(_))
    }

    /// Returns the limit on the size of the buffered body, or `None` if the operation buffers no body.
    pub fn body_limit(&self) -> Option<Limit> {
        match self {
            RequestKind::Put(_) => Some(Limit::ValueBytes),
            RequestKind::Batch(_)
            | RequestKind::ChangeMembers(_)
            | RequestKind::Acknowledge(_)
            | RequestKind::Rollback(_)
            | RequestKind::Begin(_)
            | RequestKind::Redis(_)
            | RequestKind::SetAccess
            | RequestKind::CreateTokens => Some(Limit::BatchBytes),
            _ => None,
        }
    }
}

/// The partly parsed request that is passed to a route's parser.
struct RouteInput<'a, 'h> {
    method: &'h Method,
    path_param: PathParam<'a>,
    head: &'h mut Head<'a>,
    headers: &'h Headers<'a>,
    query: Query<'a>,
    selection: Option<Selection>,
    response_builder: ResponseBuilder,
    limits: &'h Limits,
    /// Whether the store has partitions.
    is_routed: bool,
}

/// Parses a request head. `limits` are applied later, when a batch body is decoded; the store enforces the key and
/// value size limits.
pub fn parse<'a>(
    method: &'a Method,
    uri: &'a Uri,
    headers: &'a HeaderMap,
    limits: &Limits,
) -> Result<Request<'a>, Problem> {
    parse_for(&RequestHead::new(method, uri, headers), limits, false)
}

/// Like [`parse`], but also for a store with partitions. If `is_routed` is set, `Last-Event-ID` and list cursors
/// outside transactions are left for `partitions` to parse.
pub fn parse_for<'a>(request: &RequestHead<'a>, limits: &Limits, is_routed: bool) -> Result<Request<'a>, Problem> {
    let RequestHead { method, path, ref headers, route, endpoint, .. } = *request;
    if endpoint.is_none() && !routes::is_known(method) {
        return Err(Problem::new(
            NOT_IMPLEMENTED,
            "unknown method: this server supports GET, HEAD, PUT, POST and DELETE",
        ));
    }

    if endpoint.is_none() && method == Method::OPTIONS && matches!(path, "*" | "/") {
        // Some load balancers probe with `OPTIONS /` instead of `OPTIONS *`.
        let response_builder = ResponseBuilder::default();
        return Ok(Request {
            operation: RequestKind::Options,
            response_builder,
            transaction: None,
            writer: None,
            has_unused_body: false,
        });
    }

    let Some((route, mut path_param)) = route.and_then(|route| Some((route, route.path.read(path)?))) else {
        let detail = "no such route; keys are at /v1/keys/KEY, server information is at /v1/info, and /openapi.json \
             describes all routes";
        return Err(Problem::new(NO_SUCH_ROUTE, detail));
    };
    if let PathParam::Key(key @ Err(BadKey::NoBase64)) = &mut path_param
        && let Some(in_header) = key_in_header(headers)
    {
        *key = in_header;
    }
    let endpoint = endpoint.ok_or_else(|| Problem::method_not_allowed(&route.methods()))?;

    let mut query = Query::parse(request.query_text()?)?;
    if endpoint.method == Method::GET {
        // Browser libraries add this parameter to bypass caches.
        query.take("_");
    }

    // Check the headers against what the endpoint accepts.
    let head = &mut Head::default();
    head.read(headers)?;
    if head.ttl.is_some() && endpoint.refuses_ttl {
        return Err(Problem::new(
            BAD_HEADER,
            "this route does not accept Kvd-TTL; set the key's expiry with PUT /v1/ttl/{key}",
        ));
    }
    let takes_body = !matches!(endpoint.body, Body::Nothing | Body::EmptyObject);
    let has_unused_body = head.has_body && !takes_body;
    if has_unused_body && endpoint.body != Body::EmptyObject {
        return Err(Problem::unexpected_body(method));
    }
    if head.is_encoded && takes_body {
        return Err(Problem::encoded_body());
    }

    let transaction = match head.transaction {
        Some(_) if !endpoint.is_in_transaction => {
            return Err(Problem::new(BAD_HEADER, "this request cannot run in a transaction; omit the Kvd-Tx header"));
        }
        Some(name) => Some(name.to_str().and_then(|name| name.parse().ok()).ok_or_else(Problem::transaction_ended)?),
        None => None,
    };
    let is_in_transaction = transaction.is_some() || matches!(endpoint.name, "begin" | "commit");
    let writer = head.writer.map(|value| super::access::writer(value, is_in_transaction)).transpose()?;

    let reads = if endpoint.is_read { query.take_reads()? } else { None };
    if reads.is_some() && transaction.is_some() {
        return Err(consistency::refuse_in_transaction());
    }
    let is_read = endpoint.is_read && transaction.is_none();
    let has_weak_etag = head.if_match.as_ref().is_some_and(TagList::has_dropped_weak_tag);
    let response_builder =
        ResponseBuilder { head: *method == Method::HEAD, is_read, reads, has_weak_etag, ..ResponseBuilder::default() };

    // Let the endpoint parse the rest.
    let selection = query.take_selection(endpoint.db)?;
    let mut input =
        RouteInput { method, path_param, head, headers, query, selection, response_builder, limits, is_routed };
    let operation = (endpoint.read)(&mut input)?;
    input.query.finish()?;
    if transaction.is_some() && matches!(operation, RequestKind::Run(Command::GetAt { .. })) {
        return Err(Problem::new(BAD_QUERY, "`rev` cannot be used in a transaction; omit either `rev` or Kvd-Tx"));
    }
    Ok(Request { operation, response_builder: input.response_builder, transaction, writer, has_unused_body })
}

type Read<'a> = Result<RequestKind<'a>, Problem>;

impl<'a> RouteInput<'a, '_> {
    fn database(&self) -> Database {
        self.selection.and_then(Selection::one).unwrap_or_default()
    }

    fn run(&self, mut command: Command<'a>) -> Read<'a> {
        command.select(self.database());
        Ok(RequestKind::Run(command))
    }

    fn key(&mut self) -> Result<Key<'a>, Problem> {
        match std::mem::replace(&mut self.path_param, PathParam::Nothing) {
            PathParam::Key(Ok(key)) => Ok(key.in_database(self.database())),
            PathParam::Key(Err(why)) => Err(Problem::new(BAD_KEY, format!("invalid key in the URL: {why}"))),
            _ => Err(Problem::internal()),
        }
    }

    fn transaction(&self) -> Result<TransactionId, Problem> {
        match self.path_param {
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
        self.response_builder.format = response_format(self.headers, default)?;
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
        let has_sets = matches!(verb, Verb::Set | Verb::Transact);
        let ttl = if has_sets { single_key::ttl(self.head.ttl, &mut self.query)? } else { None };
        Ok(RequestKind::Batch(Batch {
            verb,
            format,
            ttl,
            bounds: Bounds::from(self.limits),
            database: self.database(),
        }))
    }
}

fn get<'a>(input: &mut RouteInput<'a, '_>) -> Read<'a> {
    let key = input.key()?;
    input.response_builder.read = read(input.head, input.method);
    Ok(RequestKind::Run(match input.query.take_revision("rev")? {
        Some(revision) => Command::GetAt { key, revision },
        None => Command::Get { key },
    }))
}

/// Returns the conditions and range of a GET or HEAD, or `None` if it has neither. Ranges apply only to GET.
fn read(head: &mut Head<'_>, method: &Method) -> Option<Box<response::Read>> {
    let range = if method == Method::GET { head.range.and_then(ByteRange::parse) } else { None };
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

fn put<'a>(input: &mut RouteInput<'a, '_>) -> Read<'a> {
    let key = input.key()?;
    if input.head.content_range.is_some() {
        return Err(Problem::new(UNSUPPORTED, "PUT replaces the entire value; Content-Range is not supported"));
    }

    let content_type = input.head.content_type.filter(|value| *value != ContentType::DEFAULT);
    let content_type = content_type.map(|value| ContentType::new(value.as_bytes())).transpose();
    let content_type = content_type.map_err(|why| Problem::new(BAD_HEADER, format!("Content-Type: {why}")))?;
    let ttl = single_key::ttl(input.head.ttl, &mut input.query)?.unwrap_or_default();
    let condition = input.condition()?;
    let returning = single_key::returning(input.head.wants_representation, &mut input.query)?;
    input.response_builder.returning = returning;

    Ok(RequestKind::Put(Put { key, content_type, ttl, condition, returning }))
}

fn delete<'a>(input: &mut RouteInput<'a, '_>) -> Read<'a> {
    let key = input.key()?;
    let condition = input.condition()?;
    // A deleted key has no new value to return.
    input.response_builder.returning = single_key::returning(false, &mut input.query)?;
    let delete = Command::Delete(Delete { key: key.clone(), condition });
    Ok(RequestKind::Run(single_key::with_read(delete, key, input.response_builder.returning)))
}

fn get_many<'a>(input: &mut RouteInput<'a, '_>) -> Read<'a> {
    input.response_builder.base64 = input.query.take_base64()?;
    input.batch(Verb::Get)
}

fn set_many<'a>(input: &mut RouteInput<'a, '_>) -> Read<'a> {
    input.batch(Verb::Set)
}

fn delete_many<'a>(input: &mut RouteInput<'a, '_>) -> Read<'a> {
    input.batch(Verb::Delete)
}

fn transact<'a>(input: &mut RouteInput<'a, '_>) -> Read<'a> {
    input.response_builder.base64 = input.query.take_base64()?;
    input.batch(Verb::Transact)
}

fn list<'a>(input: &mut RouteInput<'a, '_>) -> Read<'a> {
    input.negotiate_response(Format::Json)?;
    input.response_builder.base64 = input.query.take_base64()?;
    if input.is_routed && input.head.transaction.is_none() {
        input.query.take("cursor");
    }
    let list = input.query.take_list()?;
    input.run(list)
}

fn delete_prefix<'a>(input: &mut RouteInput<'a, '_>) -> Read<'a> {
    input.negotiate_response(Format::Json)?;
    if input.head.if_match.is_some() || input.head.if_none_match.is_some() {
        return Err(Problem::new(BAD_HEADER, "deleting by prefix does not accept If-Match or If-None-Match"));
    }
    match input.query.take_deletion()? {
        Some(prefix) => Ok(RequestKind::DeletePrefix(prefix.in_database(input.database()))),
        None => input.run(Command::Clear),
    }
}

fn ttl<'a>(input: &mut RouteInput<'a, '_>) -> Read<'a> {
    input.negotiate_response(Format::Json)?;
    Ok(RequestKind::Run(Command::Peek { key: input.key()? }))
}

fn set_ttl<'a>(input: &mut RouteInput<'a, '_>) -> Read<'a> {
    let (key, condition) = changed(input)?;
    Ok(RequestKind::Run(single_key::expire(key, input.head.ttl, &mut input.query, condition)?))
}

fn delete_ttl<'a>(input: &mut RouteInput<'a, '_>) -> Read<'a> {
    let (key, condition) = changed(input)?;
    Ok(RequestKind::Run(single_key::with_expiry(key, Ttl::None, condition)))
}

fn increment<'a>(input: &mut RouteInput<'a, '_>) -> Read<'a> {
    let (key, condition) = changed(input)?;
    input.response_builder.is_increment = true;
    Ok(RequestKind::Run(single_key::increment(key, input.head.ttl, &mut input.query, condition)?))
}

/// Parses the key, condition and response options of a request that modifies one key.
fn changed<'a>(input: &mut RouteInput<'a, '_>) -> Result<(Key<'a>, Condition), Problem> {
    input.negotiate_response(Format::Json)?;
    input.response_builder.returning = input.head.wants_representation.then_some(Returning::New);
    Ok((input.key()?, input.condition()?))
}

fn history<'a>(input: &mut RouteInput<'a, '_>) -> Read<'a> {
    input.negotiate_response(Format::Json)?;
    Ok(RequestKind::Run(Command::History { key: input.key()? }))
}

fn rollback<'a>(input: &mut RouteInput<'a, '_>) -> Read<'a> {
    let format = input.message_format()?;
    let condition = input.condition()?;
    let key = input.key()?;
    Ok(RequestKind::Rollback(Rollback::new(key, condition, format)))
}

fn begin<'a>(input: &mut RouteInput<'a, '_>) -> Read<'a> {
    Ok(RequestKind::Begin(Begin {
        database: input.selection.and_then(Selection::one),
        format: input.message_format()?,
    }))
}

fn commit<'a>(input: &mut RouteInput<'a, '_>) -> Read<'a> {
    input.negotiate_response(Format::Json)?;
    input.transaction().map(RequestKind::Commit)
}

fn abort<'a>(input: &mut RouteInput<'a, '_>) -> Read<'a> {
    input.transaction().map(RequestKind::RollBack)
}

fn watch<'a>(input: &mut RouteInput<'a, '_>) -> Read<'a> {
    let watch = Watch::read(input.database(), &mut input.query, input.headers)?;
    Ok(RequestKind::Watch(if input.is_routed { watch } else { watch.resumed(input.headers)? }))
}

fn export<'a>(input: &mut RouteInput<'a, '_>) -> Read<'a> {
    Export::read(input.selection, &mut input.query, input.headers).map(RequestKind::Export)
}

fn import<'a>(input: &mut RouteInput<'a, '_>) -> Read<'a> {
    input.negotiate_response(Format::Json)?;
    Ok(RequestKind::Import(Import::read(&mut input.query, input.headers)?, input.selection.and_then(Selection::one)))
}
