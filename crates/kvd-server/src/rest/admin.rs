//! REST endpoints for the status and administration of the server and its cluster.

use std::cell::Cell;
use std::rc::Rc;

use kvd_rest::access::parse as parse_access;
use kvd_rest::activity::ActivityRequest;
use kvd_rest::problem::Problem;
use kvd_rest::request::RequestKind;
use kvd_rest::response::{Response, ResponseBuilder};
use kvd_store::{
    Access, AuditSubject, AuthenticatedUser, Backend, Principal, StoreError, create_tokens, list_tokens, locked,
    revoke_token,
};
use kvd_types::{Grant, Limit, ReadOnly};
use tokio::sync::oneshot;

use super::activity::{self, Caller};
use super::body::RequestBody;
use super::service::Service;
use super::streams::with_revisions;
use crate::net::timeouts::ConnectionTimer;
use crate::state::{ServerState, State};
use crate::status;

/// The most memory that a parser needs for each byte of its input, including the copies in an error message.
const TOML_FACTOR: usize = 100;
const JSON_FACTOR: usize = 5;

/// A report's buffer can have twice its final size.
const REPORT_COPIES: usize = 2;

/// Serves a status or administration request.
pub(super) async fn serve(
    service: &Service,
    operation: RequestKind<'_>,
    builder: &ResponseBuilder,
    (body, timer): (&mut RequestBody, &ConnectionTimer),
    mut principal: Rc<Principal>,
    caller: Caller<'_>,
) -> Result<Response, Problem> {
    let server = &*service.server;
    match operation {
        RequestKind::OpenApi => return Ok(builder.openapi()),
        RequestKind::Options => return Ok(builder.options()),
        RequestKind::Healthz => return Ok(builder.probe(None)),
        RequestKind::Readyz => return readiness(server, &principal, builder, Probe::Plain).await,
        RequestKind::Synced => return readiness(server, &principal, builder, Probe::Synced).await,
        RequestKind::Readable => return readiness(server, &principal, builder, Probe::Reads).await,
        _ => authorize(server, &principal, &operation)?,
    }

    let backend = server.backend()?;
    let store = service.worker.store().ok_or_else(|| server.loading())?;
    let revision = store.revision();
    let backup = || server.backups.as_ref().map(|schedule| schedule.stats());

    // The size of a report is known only afterwards, so the largest one of its kind so far serves as the estimate.
    let report_bytes_max = report_index(&operation).map(|index| &service.report_bytes_max[index]);
    let mut charge = timer.account.charge_for_work();
    charge.reserve(REPORT_COPIES * report_bytes_max.map_or(0, Cell::get)).await?;

    let response = match operation {
        RequestKind::Stats | RequestKind::LocalStats => {
            let is_local = matches!(operation, RequestKind::LocalStats);
            let stats =
                status::with_process(server, if is_local { backend.local_stats() } else { store.stats().await });
            builder.server_stats(stats, backup(), status::client_memory(server, &principal))
        }
        RequestKind::Info => builder.info(&status::info(server, backend)),
        RequestKind::Partitions => builder.cluster(revision, &backend.placement().unwrap_or_default()),
        RequestKind::Cluster => builder.cluster(revision, &backend.members().unwrap_or_default()),
        RequestKind::Health => {
            let mut health = backend.health().await;
            health.backup_problem = server.backups.as_ref().and_then(|schedule| schedule.problem());
            builder.cluster(revision, &health)
        }
        RequestKind::Metrics => {
            let stats = status::with_process(server, backend.local_stats());
            let health = backend.health().await;
            let members = backend.members();
            let placement = backend.placement();
            builder.metrics(
                env!("CARGO_PKG_VERSION"),
                &stats,
                (backup(), &status::client_memory(server, &principal)),
                &status::timings(server, backend),
                members.as_ref().map(|members| (members, &health, placement.as_ref())),
                &health.writes_refused,
            )
        }
        RequestKind::Activity(request, member) => {
            activity::serve(service, request, member, &principal, caller, builder).await?
        }
        RequestKind::Whoami => match &*principal {
            Principal::Authenticated(AuthenticatedUser { token, .. }) => {
                let restrictions = token.restrictions.clone();
                builder.whoami_with_restrictions(
                    revision,
                    Some(&token.name),
                    &token.grant,
                    restrictions,
                    token.expires_ms,
                )
            }
            _ => builder.whoami(revision, None, &Grant::all(), None),
        },
        RequestKind::Lead(member) => backend.transfer_to(member).await.map(|()| builder.done())?,
        RequestKind::Remove(member) => backend.remove_member(member).await.map(|()| builder.done())?,
        RequestKind::Tokens => builder.tokens(list_tokens(store, &server.auth).await),
        RequestKind::Settings => builder.settings(&locked(&server.listed_settings)),
        RequestKind::CreateTokens => {
            let (text, mut charge) = service.read_body(body, Limit::BatchBytes, timer, &mut principal).await?;
            charge.reserve(TOML_FACTOR * text.len()).await?;
            create_tokens(store, &server.auth, &principal, caller.is_owner, &text).await.map(|()| builder.done())?
        }
        RequestKind::Access => builder.access(store.read_only(&principal).await?.as_ref()),
        RequestKind::SetAccess => {
            let (text, mut charge) = service.read_body(body, Limit::BatchBytes, timer, &mut principal).await?;
            charge.reserve(JSON_FACTOR * text.len()).await?;
            let mode = parse_access(&text);
            let subject = mode.as_ref().map_or(AuditSubject::STORE, |mode| store_in_mode(mode.as_ref()));
            principal.authorize(&Access::Control("set access mode", &subject))?;
            store.set_read_only(&principal, mode?).await.map(|()| builder.done())?
        }
        RequestKind::RevokeToken(name) => revoke_token(store, &server.auth, &name).await.map(|()| builder.done())?,
        RequestKind::Snapshot { wait: false } => backend.request_snapshots().map(|_| builder.accepted())?,
        RequestKind::Snapshot { wait: true } => {
            let revision = backend.wait_for_snapshots(backend.request_snapshots()?).await?;
            with_revisions(builder.snapshotted(revision.highest()).into(), &revision).into()
        }
        RequestKind::Reload => {
            let (responder, result) = oneshot::channel();
            server.reload_requests.send(responder).map_err(|_| Problem::stopping())?;
            builder.reloaded(result.await.map_err(|_| Problem::stopping())?.map_err(Problem::bad_configuration)?)
        }
        other => unreachable!("`dispatch` passes this operation to another module: {other:?}"),
    };

    if let Some(bytes_max) = report_bytes_max {
        bytes_max.set(bytes_max.get().max(response.body.len()));
    }
    Ok(response)
}

/// Checks the client's permission. A request with a body is authorized again, and audited, once the body has been read.
fn authorize(server: &ServerState, principal: &Principal, operation: &RequestKind<'_>) -> Result<(), StoreError> {
    let control = |action, subject| principal.authorize(&Access::Control(action, &subject));
    let control_unread = |action, subject| principal.authorize_unread(&Access::Control(action, &subject));
    let member = |id: Option<u64>| id.map_or(AuditSubject::SERVER, |id| AuditSubject::numbered("member", id));

    let result = match *operation {
        RequestKind::Lead(id) => control("lead", member(Some(id))),
        RequestKind::Remove(id) => control("remove", member(Some(id))),
        RequestKind::CreateTokens => control_unread("create token", AuditSubject::unread("tokens")),
        RequestKind::RevokeToken(ref name) if server.auth.current().has_name(name.as_bytes()) => {
            control("revoke token", AuditSubject::named("token", name))
        }
        // The client may have sent the token's secret instead of its name.
        RequestKind::RevokeToken(_) => control("revoke token", AuditSubject::fixed("an unknown token")),
        RequestKind::Snapshot { .. } => control("snapshot", AuditSubject::SERVER),
        RequestKind::Reload => control("reload", AuditSubject::SERVER),
        RequestKind::SetAccess => control_unread("set access mode", AuditSubject::STORE),
        RequestKind::Activity(ActivityRequest::ClearSlow, id) => control("reset slow log", member(id)),
        RequestKind::Activity(ActivityRequest::CloseClient(client), id) => {
            control("close client", AuditSubject::numbered("client", client).join("of", &member(id)))
        }
        RequestKind::Activity(ActivityRequest::Clients(_), _) => principal.authorize(&Access::Settings),
        RequestKind::Stats
        | RequestKind::LocalStats
        | RequestKind::Metrics
        | RequestKind::Info
        | RequestKind::Whoami
        | RequestKind::Cluster
        | RequestKind::Health
        | RequestKind::Partitions
        | RequestKind::Activity(..)
        | RequestKind::Access => principal.authorize(&Access::Stats),
        _ => principal.authorize(&Access::Settings),
    };
    Ok(result?)
}

/// Returns the subject in the audit log of a change to this access mode.
fn store_in_mode(mode: Option<&ReadOnly>) -> AuditSubject {
    let name = if mode.is_some() { "read-only" } else { "read-write" };
    let subject = AuditSubject::STORE.join("as", &AuditSubject::fixed(name));
    match mode.and_then(ReadOnly::writer) {
        Some(writer) => subject.join("with", &AuditSubject::named("writer", writer)),
        None => subject,
    }
}

/// Returns the position of a report that can be large in [`Service::report_bytes_max`].
fn report_index(operation: &RequestKind<'_>) -> Option<usize> {
    match operation {
        RequestKind::Metrics => Some(0),
        RequestKind::Partitions => Some(1),
        RequestKind::Activity(ActivityRequest::Samples(_), _) => Some(2),
        RequestKind::Activity(ActivityRequest::Popular(_), _) => Some(3),
        RequestKind::Activity(ActivityRequest::Slow(_), _) => Some(4),
        _ => None,
    }
}

/// The variants of the readiness probe.
#[derive(Clone, Copy)]
enum Probe {
    Plain,
    Synced,
    Reads,
}

impl Probe {
    async fn check(self, backend: &Backend) -> Result<Option<String>, StoreError> {
        match self {
            Probe::Plain => backend.readiness(),
            Probe::Synced => {
                backend.check_synced().await?;
                backend.readiness()
            }
            Probe::Reads => {
                backend.check_synced().await?;
                backend.readiness_for_reads().await
            }
        }
    }
}

/// Serves the readiness probe. It needs no token, but only an authenticated client sees the details.
async fn readiness(
    server: &ServerState,
    principal: &Principal,
    builder: &ResponseBuilder,
    probe: Probe,
) -> Result<Response, Problem> {
    let readiness = match server.state() {
        State::Ready => probe.check(server.backend()?).await.map_err(Problem::from),
        State::Loading => Err(server.loading().into()),
        State::Stopping => Err(Problem::stopping()),
    };

    match principal {
        Principal::Unauthenticated => readiness.map(|_| builder.probe(None)).map_err(Problem::for_stranger),
        _ => readiness.map(|warning| builder.probe(warning.as_deref())),
    }
}
