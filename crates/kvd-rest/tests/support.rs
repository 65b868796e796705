//! Helpers that build and parse REST requests from a one-line description.

use http::{HeaderMap, HeaderName, HeaderValue, Method, Uri};
use kvd_rest::activity::ActivityRequest;
use kvd_rest::body::{Format, Message};
use kvd_rest::problem::Problem;
use kvd_rest::request::{Request, RequestKind, parse};
use kvd_rest::response::{ResponseBuilder, StoreContext};
use kvd_types::{Command, Epoch, Etag, Key, Limits, Now, Revision};

/// The epoch of the test store.
pub(crate) const EPOCH: Epoch = Epoch(0xe1b2_c3d4);

/// The test store's epoch and current time.
pub(crate) const STORE: StoreContext = StoreContext { epoch: EPOCH, now: Now::at(1_000_000) };

pub(crate) fn etag(revision: u64) -> Etag {
    Etag { epoch: EPOCH, revision: Revision(revision) }
}

pub(crate) fn key(bytes: impl AsRef<[u8]>) -> Key<'static> {
    Key::new(bytes.as_ref().to_vec()).unwrap()
}

pub(crate) fn headers(lines: &[(&str, &str)]) -> HeaderMap {
    let mut map = HeaderMap::new();
    for (name, value) in lines {
        map.append(name.parse::<HeaderName>().unwrap(), HeaderValue::from_bytes(value.as_bytes()).unwrap());
    }
    map
}

/// Parses a request such as `GET /v1/keys/a` and passes the result to `then`.
pub(crate) fn with_request<T>(
    line: &str,
    lines: &[(&str, &str)],
    then: impl FnOnce(Result<Request<'_>, Problem>) -> T,
) -> T {
    let (method, target) = line.split_once(' ').unwrap();
    let uri: Uri = target.parse().unwrap_or_else(|why| panic!("{target}: {why}"));
    then(parse(&method.parse::<Method>().unwrap(), &uri, &headers(lines), &Limits::DEFAULT))
}

/// Returns the error for a request head that must be rejected.
pub(crate) fn expect_problem(line: &str, lines: &[(&str, &str)]) -> Problem {
    with_request(line, lines, |request| match request {
        Ok(request) => panic!("{line} {lines:?} was accepted as {:?}", request.operation),
        Err(problem) => problem,
    })
}

pub(crate) fn status_and_code(problem: &Problem) -> (u16, &str) {
    (problem.status().as_u16(), problem.code())
}

/// Returns a short name for an operation. The match is exhaustive, so a new operation must be added here, and then to
/// openapi.json.
pub(crate) fn operation_name(operation: &RequestKind<'_>) -> &'static str {
    match operation {
        RequestKind::Run(Command::Get { .. }) => "get",
        RequestKind::Run(Command::Delete(_)) => "delete",
        RequestKind::Run(Command::List(_)) => "list",
        RequestKind::Run(Command::Peek { .. }) => "peek",
        RequestKind::Run(Command::Modify(_)) => "modify",
        RequestKind::Run(Command::Clear) => "clear",
        RequestKind::Run(Command::ListSorted(_)) => "sorted list",
        RequestKind::Run(Command::GetAt { .. }) => "get at",
        RequestKind::Run(Command::History { .. }) => "history",
        RequestKind::Rollback(_) => "rollback",
        RequestKind::Run(Command::Operation(_)) => "pop",
        RequestKind::Run(Command::Transfer(_)) => "transfer",
        RequestKind::ChangeMembers(_) => "change members",
        RequestKind::ListPop(_) => "list pop",
        RequestKind::Acknowledge(_) => "acknowledge",
        RequestKind::Run(_) => "another command",
        RequestKind::DeletePrefix(_) => "delete prefix",
        RequestKind::Begin(_) => "begin",
        RequestKind::Commit(_) => "commit",
        RequestKind::RollBack(_) => "roll back",
        RequestKind::Put(_) => "put",
        RequestKind::Batch(_) => "batch",
        RequestKind::Redis(_) => "redis",
        RequestKind::Subscribe(_) => "subscribe",
        RequestKind::Activity(ActivityRequest::Clients(_), _) => "clients",
        RequestKind::Activity(ActivityRequest::CloseClient(_), _) => "close client",
        RequestKind::Watch(_) => "watch",
        RequestKind::Stats | RequestKind::LocalStats => "stats",
        RequestKind::Totals => "totals",
        RequestKind::Metrics => "metrics",
        RequestKind::Activity(ActivityRequest::Samples(_), _) => "samples",
        RequestKind::Activity(ActivityRequest::Popular(_), _) => "popular",
        RequestKind::Activity(ActivityRequest::Slow(_), _) => "slow",
        RequestKind::Activity(ActivityRequest::ClearSlow, _) => "clear slow",
        RequestKind::Reload => "reload",
        RequestKind::Info => "info",
        RequestKind::Cluster => "cluster",
        RequestKind::Health => "health",
        RequestKind::Partitions => "partitions",
        RequestKind::Lead(_) => "lead",
        RequestKind::Tokens => "tokens",
        RequestKind::CreateTokens => "create tokens",
        RequestKind::RevokeToken(_) => "revoke token",
        RequestKind::Remove(_) => "remove",
        RequestKind::Access => "access",
        RequestKind::SetAccess => "set access",
        RequestKind::Whoami => "whoami",
        RequestKind::Settings => "settings",
        RequestKind::Healthz => "healthz",
        RequestKind::Readyz | RequestKind::Synced | RequestKind::Readable => "readyz",
        RequestKind::Snapshot { .. } => "snapshot",
        RequestKind::Export(_) => "export",
        RequestKind::Import(..) => "import",
        RequestKind::OpenApi => "openapi",
        RequestKind::Options => "options",
        RequestKind::Functions(_) => "functions",
    }
}

/// Parses a request without a body and returns its command and response builder.
pub(crate) fn run(line: &str, lines: &[(&str, &str)]) -> (Command<'static>, ResponseBuilder) {
    with_request(line, lines, |request| {
        let Request { operation, response_builder, .. } =
            request.unwrap_or_else(|problem| panic!("{line}: {problem:?}"));
        match operation {
            RequestKind::Run(command) => (command.into_owned(), response_builder),
            other => panic!("{line} is {other:?}"),
        }
    })
}

/// Parses a batch request and returns its command and response builder.
pub(crate) fn batch(line: &str, format: Format, body: &[u8]) -> Result<(Command<'static>, ResponseBuilder), Problem> {
    with_request(line, &[("content-type", format.content_type())], |request| {
        let Request { operation, mut response_builder, .. } =
            request.unwrap_or_else(|problem| panic!("{line}: {problem:?}"));
        let RequestKind::Batch(batch) = operation else { panic!("{line} is not a batch") };
        Ok((batch.command(body, &mut response_builder)?.into_owned(), response_builder))
    })
}

/// Decodes a response body according to its Content-Type.
pub(crate) fn decode<M: Message>(response: &http::Response<bytes::Bytes>) -> M {
    let content_type = response.headers()["content-type"].to_str().unwrap();
    let formats = [Format::Json, Format::Cbor];
    let format = formats.into_iter().find(|format| format.content_type() == content_type).unwrap();
    M::decode(format, response.body()).unwrap()
}
