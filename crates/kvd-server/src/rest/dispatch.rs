//! The entry point that accepts every REST request. It authenticates the client, proxies the request if this member is a
//! follower, parses the request, and passes it to the module for its operation.

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::task::Poll;
use std::time::Instant;

use bytes::Bytes;
use http::header::CONNECTION;
use http::{HeaderValue, Version};
use http_body_util::Either;
use hyper::body::Body;
use kvd_rest::caching;
use kvd_rest::console::ConsoleRequest;
use kvd_rest::import::ImportReader;
use kvd_rest::problem::Problem;
use kvd_rest::redis::needs_error_field;
use kvd_rest::request::{self, Request, RequestHead, RequestKind};
use kvd_rest::response::Response;
use kvd_store::{Access, Charge, Forwarded, ForwardedResponse, Principal, SMALL_BYTES, Store};
use kvd_types::Limit;

use super::activity::Caller;
use super::body::{self, Inspected, Outgoing, RequestBody, buffered, streamed};
use super::client::HttpClientState;
use super::interruption::Interruption;
use super::keys::{self, Connection, Origin};
use super::proxy::{self, NO_LEADER_HEADER, PopWait, Relayed, RequestRoute};
use super::service::Service;
use super::socket::Socket;
use super::streams::{self, StreamRequest};
use super::timing::Timing;
use super::waiting::WaitingPop;
use super::{admin, console, functions, import, redis, subscription, totals};
use crate::boxed::boxed;

/// Serves a client's request. Also returns whether its body was read to the end.
pub(super) async fn serve(
    service: &Service,
    head: &RequestHead<'_>,
    mut body: RequestBody,
    inspected: Inspected,
    socket: &Socket,
    client: &HttpClientState,
) -> (Response<Outgoing>, bool) {
    let timer = &client.timer;
    let timing = &Timing::begin(&service.worker.recorder, head, client);
    let relayed = |response: Result<http::Response<Relayed>, Problem>| match response {
        Ok(response) => {
            timing.discard();
            response.map(streamed).into()
        }
        Err(problem) => {
            timing.count_status(problem.status());
            error_response(service, head, client, problem).map(buffered)
        }
    };

    let wait = head.requested_wait().map(|wait| PopWait {
        deadline: tokio::time::Instant::now() + wait,
        interruption: Interruption { server: &service.server, socket, is_proxied: client.info.is_forwarded },
    });
    let admission = match service.server.member() {
        // A pop that waits takes an admission for each attempt instead.
        Some(member) if wait.is_none() && delays_transfer(service, head) => Some(Box::pin(member.admit()).await),
        _ => None,
    };
    // The leader would not see the part of an unexpected body that has been read, so this server rejects the request.
    let route = if inspected == Inspected::Unexpected {
        Ok(RequestRoute::Here { is_newest: false })
    } else {
        proxy::route(service, head, client).await
    };
    let term = proxy::term_of_write(head, client);
    let response = match route {
        Ok(RequestRoute::Here { is_newest }) => {
            let connection = Connection { socket, timer, timing };
            let answered =
                within_term(service, term, pin!(answer(service, head, &mut body, is_newest, connection, client))).await;
            let has_leader_changed = answered.as_ref().is_err_and(Problem::is_no_leader)
                && (head.method.is_safe()
                    || wait.is_some()
                    || delays_transfer(service, head)
                    || is_outdated_change(service, head));
            let is_read = inspected.is_read(&body);

            if has_leader_changed && term.is_some() {
                timing.discard();
                return (proxy::send_back(body, timer).into(), is_read);
            }
            if has_leader_changed && proxy::may_retry(service, head, client) {
                drop(admission);
                let body = (inspected != Inspected::Empty).then(|| body.rewind(&timer.account));
                let response = Box::pin(proxy::proxy(service, head, body, None, wait, client, timer)).await;
                return (relayed(response), is_read);
            }
            answered
        }
        Ok(RequestRoute::Back) => {
            timing.discard();
            let is_read = inspected.is_read(&body);
            return (proxy::send_back(body, timer).into(), is_read);
        }
        Ok(RequestRoute::There(leader)) => {
            drop(admission);
            let is_read = inspected.is_read(&body);
            let body = (inspected != Inspected::Empty).then_some(body);
            let response = Box::pin(proxy::proxy(service, head, body, Some(leader), wait, client, timer)).await;
            return (relayed(response), is_read);
        }
        Err(problem) => Err(problem),
    };

    let is_read = inspected.is_read(&body);
    let mut response = response.unwrap_or_else(|problem| {
        let mut response = error_response(service, head, client, problem);
        if !is_read {
            // Drain the body instead of closing, because closing with unread input could discard the response.
            response.headers.remove(&CONNECTION);
            tokio::task::spawn_local(body::discard(body, service.server.config.limits.clone()));
        }
        response.map(buffered)
    });

    if let Either::Left(body) = &mut response.body {
        body.track(&timer.account);
    }
    finish(head, timing, &mut response);
    (response, is_read)
}

/// Runs a request that was forwarded in `term`, if it has one. The request does not continue once this member leads in a later
/// term, wherever it has waited.
fn within_term<T>(
    service: &Service,
    term: Option<u64>,
    mut request: Pin<&mut impl Future<Output = Result<T, Problem>>>,
) -> impl Future<Output = Result<T, Problem>> {
    poll_fn(move |context| {
        if term.is_some() && service.server.member().is_some_and(|member| member.leads_after(term)) {
            return Poll::Ready(Err(Problem::outcome_unknown()));
        }
        request.as_mut().poll(context)
    })
}

pub(super) fn error_response(
    service: &Service,
    head: &RequestHead<'_>,
    client: &HttpClientState,
    problem: Problem,
) -> Response {
    let problem = if needs_error_field(head.path) { problem.with_error_field() } else { problem };
    let mut response = problem.to_response(&service.worker.next_problem_id());
    if client.info.is_forwarded && problem.is_no_leader() {
        response.headers.append(&NO_LEADER_HEADER, &HeaderValue::from_static("true"));
    }
    response
}

/// Takes the last steps for a response that this server has produced.
#[inline]
pub(super) fn finish<B>(head: &RequestHead<'_>, timing: &Timing<'_>, response: &mut Response<B>) {
    timing.count_status(response.status);
    caching::set_cache_control(head.method, &head.headers, &mut response.headers);
}

/// Returns whether a leadership transfer must wait for a request. A read is repeated on the next leader instead, an import can
/// run for too long, and each partition admits its own requests.
fn delays_transfer(service: &Service, head: &RequestHead<'_>) -> bool {
    service.worker.store().is_some_and(Store::has_keys)
        && !head.method.is_safe()
        && head.is_about_keys()
        && !head.is_long_write()
}

/// Returns whether a request changes something other than keys, and was forwarded in a term that has ended.
fn is_outdated_change(service: &Service, head: &RequestHead<'_>) -> bool {
    !head.is_about_keys() && service.server.member().is_some_and(|member| member.cluster().has_forwarded_term_ended())
}

/// Executes a request on this server. `is_newest` means that this follower has reached the read index.
async fn answer(
    service: &Service,
    head: &RequestHead<'_>,
    incoming: &mut RequestBody,
    is_newest: bool,
    connection: Connection<'_>,
    client: &HttpClientState,
) -> Result<Response<Outgoing>, Problem> {
    let limits = &service.server.config.limits;
    let store = service.worker.store();
    let mut principal = service.identify(head, client)?;
    if let Some(request) = ConsoleRequest::parse(head) {
        connection.timing.discard();
        return console::serve(&service.server.config, request, head).map(|response| response.map(buffered).into());
    }

    // While the store is loading, it is not known whether cursors and event IDs have the format for partitions.
    let is_routed = store.is_none_or(|store| store.partitions().is_some());
    let mut request = request::parse_for(head, limits, is_routed)?;
    if request.has_unused_body {
        let unused = body::read_short(incoming, request::UNUSED_BODY_BYTES_MAX, limits).await?;
        service.keep_body(incoming, &unused);
        request.check_unused_body(&unused)?;
        principal = service.identify(head, client)?;
    }
    if is_newest {
        request.response_builder.use_local_read();
    }

    if !request.operation.uses_keys() {
        let response = answer_without_keys(service, head, request, incoming, principal, connection, client).await?;
        return Ok(response.map(buffered));
    }
    let Some(store) = store.filter(|store| store.is_ready()) else {
        principal.authorize(&Access::Stats)?;
        return Err(service.server.loading().into());
    };

    // Rare operations are boxed, because this future is copied for every request.
    let response = match request.operation {
        RequestKind::Watch(_) | RequestKind::Subscribe(_) | RequestKind::Export(_) => {
            let stream = StreamRequest { service, store, principal: &principal, head, timer: connection.timer };
            return start_stream(stream, request, connection.socket, is_newest).await;
        }
        RequestKind::ListPop(pop) if pop.wait.is_some() => {
            let origin = Origin { worker: &service.worker, head, connection: Some(connection) };
            let pop =
                WaitingPop { origin, store, pop: &pop, builder: &request.response_builder, writer: request.writer };
            Box::pin(pop.serve(connection, &principal, client.info.is_forwarded)).await
        }
        RequestKind::Import(file, database) => {
            connection.timing.count_only();
            let reader = ImportReader::new(file).with_target(database);
            let worker = (&*service.worker, connection);
            let sender = (&*principal, request.writer);
            Box::pin(import::import(worker, store, sender, reader, &request.response_builder, incoming)).await
        }
        RequestKind::Redis(commands) => {
            let (body, _charge) =
                service.read_body(incoming, Limit::BatchBytes, connection.timer, &mut principal).await?;
            boxed(|| redis::serve(service, (connection, client), &principal, commands, body)).await
        }
        _ => {
            let _arrival = request.transaction.and_then(|id| store.note_arrival(&principal, id));
            let (body, _charges) = receive_body(service, store, &request, incoming, &mut principal, connection).await?;
            let origin = Origin { worker: &service.worker, head, connection: Some(connection) };
            keys::serve(origin, store, &principal, request, body).await
        }
    };
    response.map(|response| response.map(buffered))
}

/// Executes a request that describes or administers the server.
async fn answer_without_keys(
    service: &Service,
    head: &RequestHead<'_>,
    request: Request<'_>,
    incoming: &mut RequestBody,
    principal: Rc<Principal>,
    connection: Connection<'_>,
    client: &HttpClientState,
) -> Result<Response, Problem> {
    // Waiting for other members must not fill this member's slow log with the polls of a dashboard.
    if matches!(request.operation, RequestKind::Totals | RequestKind::Activity(_, Some(_))) {
        connection.timing.discard();
    }

    let caller = Caller {
        headers: &head.headers,
        info: &client.info,
        account: &connection.timer.account,
        is_owner: client.is_owner(),
    };
    let body = (incoming, &**connection.timer);
    let builder = &request.response_builder;
    match request.operation {
        RequestKind::Totals => boxed(|| totals::serve(service, builder, &principal, caller)).await,
        RequestKind::Functions(kind) => boxed(|| functions::serve(service, kind, &request, body, principal)).await,
        operation => Box::pin(admin::serve(service, operation, builder, body, principal, caller)).await,
    }
}

/// Starts a watch, a subscription or an export.
async fn start_stream(
    stream: StreamRequest<'_>,
    request: Request<'_>,
    socket: &Socket,
    is_newest: bool,
) -> Result<Response<Outgoing>, Problem> {
    let builder = &request.response_builder;
    let response = match request.operation {
        RequestKind::Watch(watch) => Box::pin(streams::watch(stream, watch, builder, is_newest)).await,
        RequestKind::Subscribe(subscription) => Box::pin(subscription::serve(stream, subscription)).await,
        // A partition's export must be closed explicitly, so only a local one is dropped when the client disconnects.
        RequestKind::Export(export) if stream.store.has_keys() => {
            let may_probe = stream.head.version == Version::HTTP_11;
            socket.while_connected(may_probe, Box::pin(streams::export(stream, export, builder))).await
        }
        RequestKind::Export(export) => Box::pin(streams::export(stream, export, builder)).await,
        other => unreachable!("the operation has no streamed response: {other:?}"),
    };
    response.map(Response::from)
}

/// Reads the body of a request for keys, if it needs one. Keep the charges for its memory until the request has been executed.
async fn receive_body(
    service: &Service,
    store: &Store,
    request: &Request<'_>,
    incoming: &mut RequestBody,
    principal: &mut Rc<Principal>,
    connection: Connection<'_>,
) -> Result<(Bytes, [Option<Charge>; 2]), Problem> {
    let Some(limit) = request.operation.body_limit() else { return Ok((Bytes::new(), [None, None])) };

    // This wait comes first, because the transactions that it waits for may need the memory of this request.
    if let (Some(id), RequestKind::Batch(_)) = (request.transaction, &request.operation) {
        let body_bytes = incoming.size_hint().exact().and_then(|length| length.try_into().ok());
        Box::pin(store.admit_batch(principal, id, body_bytes.unwrap_or(0))).await;
    }

    let start = Instant::now();
    let read = service.read_body(incoming, limit, connection.timer, principal).await;
    connection.timing.exclude_since(start);
    let (body, body_charge) = read?;

    let charges = match body.len() {
        ..=SMALL_BYTES => [None, Some(body_charge)],
        bytes if matches!(request.operation, RequestKind::Put(_)) && store.has_keys() => {
            // A large value is not copied, so from here on it counts as store memory instead.
            let mut data_charge = connection.timer.account.charge_for_data();
            data_charge.set(bytes);
            [Some(data_charge), None]
        }
        bytes => {
            let data_charge = Box::pin(body::reserve_parsed(bytes, &request.operation, connection.timer)).await?;
            [Some(data_charge), Some(body_charge)]
        }
    };
    Ok((body, charges))
}

/// Serves a request that another node has forwarded to `store`, which is one of this node's replicas.
pub(crate) async fn serve_forwarded(
    service: &Service,
    store: &Store,
    forwarded: &Forwarded,
) -> Option<ForwardedResponse> {
    let worker = &service.worker;
    let head = RequestHead::new(&forwarded.method, &forwarded.uri, &forwarded.headers.0);

    let serving = async {
        forwarded.sender.iter().try_for_each(|sender| sender.check(&worker.auth))?;
        let principal =
            forwarded.principal.as_ref().map_or(Principal::Anyone, |principal| principal.resolve(&worker.auth));
        let request = request::parse_for(&head, &service.server.config.limits, false)?;
        let origin = Origin { worker, head: &head, connection: None };
        if let RequestKind::ListPop(pop) = &request.operation
            && pop.wait.is_some()
        {
            let pop = WaitingPop { origin, store, pop, builder: &request.response_builder, writer: request.writer };
            return Box::pin(pop.serve_forwarded(&principal)).await;
        }
        keys::serve(origin, store, &principal, request, forwarded.body.clone()).await
    };
    keys::forwarded_response(worker, store, serving.await)
}
