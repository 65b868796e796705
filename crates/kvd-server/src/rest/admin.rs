//! REST endpoints for the status and administration of the server and its cluster.

use std::rc::Rc;

use bytes::Bytes;
use http::Response;
use hyper::body::Incoming;
use kvd_rest::access::parse as parse_access;
use kvd_rest::problem::Problem;
use kvd_rest::request::Operation;
use kvd_rest::response::ResponseBuilder;
use kvd_store::{Access, AuthenticatedUser, Principal, create_tokens, list_tokens, locked, revoke_token};
use kvd_types::{Grant, Limit};
use tokio::sync::oneshot;

use super::service::Service;
use super::streams::with_revisions;
use crate::state::{ServerState, State};
use crate::status;

/// Serves a status or administration request.
pub(super) async fn serve(
    service: &Service,
    operation: Operation<'_>,
    builder: &ResponseBuilder,
    body: &mut Incoming,
    mut principal: Rc<Principal>,
) -> Result<Response<Bytes>, Problem> {
    let server = &*service.server;
    let access = match operation {
        Operation::OpenApi => return Ok(builder.openapi()),
        Operation::Options => return Ok(builder.options()),
        Operation::Healthz => return Ok(builder.probe(None)),
        Operation::Readyz => return readiness(server, &principal, builder, false).await,
        Operation::Synced => return readiness(server, &principal, builder, true).await,
        Operation::Lead(_) => Access::Control("lead"),
        Operation::Remove(_) => Access::Control("remove"),
        Operation::CreateTokens => Access::Control("create token"),
        Operation::RevokeToken(_) => Access::Control("revoke token"),
        Operation::Snapshot { .. } => Access::Control("snapshot"),
        Operation::Reload => Access::Control("reload"),
        Operation::Stats | Operation::Metrics | Operation::Info | Operation::Whoami => Access::Stats,
        Operation::Cluster | Operation::Health | Operation::Partitions => Access::Stats,
        Operation::Samples(_) | Operation::Popular(_) | Operation::Slow(_) => Access::Stats,
        Operation::Access => Access::Stats,
        Operation::SetAccess => Access::Control("set access mode"),
        Operation::ClearSlow => Access::Control("reset slow log"),
        _ => Access::Settings,
    };
    principal.authorize(&access)?;

    let backend = server.backend()?;
    let store = service.worker.store().ok_or_else(|| server.loading())?;
    let revision = store.revision();
    let backup = || server.backups.as_ref().map(|schedule| schedule.stats());

    Ok(match operation {
        Operation::Stats => {
            let stats = status::with_process(server, store.stats().await);
            match backup() {
                Some(backup) => builder.stats_with_backup(stats, backup),
                None => builder.stats(&stats),
            }
        }
        Operation::Info => builder.info(&status::info(server, backend)),
        Operation::Partitions => builder.cluster(revision, &backend.placement().unwrap_or_default()),
        Operation::Cluster => builder.cluster(revision, &backend.members().unwrap_or_default()),
        Operation::Health => {
            let mut health = backend.health().await;
            health.backup_problem = server.backups.as_ref().and_then(|schedule| schedule.problem());
            builder.cluster(revision, &health)
        }
        Operation::Metrics => {
            let stats = status::with_process(server, backend.local_stats());
            let health = backend.health().await;
            let members = backend.members();
            let placement = backend.placement();
            builder.metrics(
                env!("CARGO_PKG_VERSION"),
                &stats,
                backup(),
                &status::timings(server, backend),
                members.as_ref().map(|members| (members, &health, placement.as_ref())),
                &health.writes_refused,
            )
        }
        Operation::Samples(since_ms) => builder.activity(&server.activity.samples.report(since_ms)),
        Operation::Popular(limit) => builder.activity(&server.activity.hot_keys.report(&principal, limit)),
        Operation::Slow(limit) => builder.activity(&server.activity.slow_log.report(&principal, limit)),
        Operation::ClearSlow => {
            server.activity.slow_log.clear();
            builder.done()
        }
        Operation::Whoami => match &*principal {
            Principal::Authenticated(AuthenticatedUser { token, .. }) => {
                builder.whoami(revision, Some(&token.name), &token.grant, token.expires_ms)
            }
            _ => builder.whoami(revision, None, &Grant::all(), None),
        },
        Operation::Lead(member) => backend.transfer_to(member).await.map(|()| builder.done())?,
        Operation::Remove(member) => backend.remove_member(member).await.map(|()| builder.done())?,
        Operation::Tokens => builder.tokens(list_tokens(store, &server.auth).await),
        Operation::Settings => builder.settings(&locked(&server.listed_settings)),
        Operation::CreateTokens => {
            let (text, _reserved) = service.read_body(body, Limit::BatchBytes, &mut principal).await?;
            // The client may have lost its permission while it sent the body.
            principal.check_permission(&access)?;
            create_tokens(store, &server.auth, &text).await.map(|()| builder.done())?
        }
        Operation::Access => builder.access(Box::pin(store.read_only(&principal)).await?.as_ref()),
        Operation::SetAccess => {
            let (text, _reserved) = service.read_body(body, Limit::BatchBytes, &mut principal).await?;
            Box::pin(store.set_read_only(&principal, parse_access(&text)?)).await.map(|()| builder.done())?
        }
        Operation::RevokeToken(name) => revoke_token(store, &server.auth, &name).await.map(|()| builder.done())?,
        Operation::Snapshot { wait: false } => backend.request_snapshots().map(|_| builder.accepted())?,
        Operation::Snapshot { wait: true } => {
            let revision = backend.wait_for_snapshots(backend.request_snapshots()?).await?;
            with_revisions(builder.snapshotted(revision.highest()), &revision)
        }
        Operation::Reload => {
            let (responder, result) = oneshot::channel();
            server.reload_requests.send(responder).map_err(|_| Problem::stopping())?;
            builder.reloaded(result.await.map_err(|_| Problem::stopping())?.map_err(Problem::bad_configuration)?)
        }
        other => unreachable!("`dispatch` handles operations on keys: {other:?}"),
    })
}

/// Serves the readiness probe. It needs no token, but only an authenticated client sees the details.
async fn readiness(
    server: &ServerState,
    principal: &Principal,
    builder: &ResponseBuilder,
    must_be_synced: bool,
) -> Result<Response<Bytes>, Problem> {
    let readiness = match server.state() {
        State::Ready => {
            let backend = server.backend()?;
            let synced = if must_be_synced { backend.check_synced().await } else { Ok(()) };
            synced.and_then(|()| backend.readiness()).map_err(Problem::from)
        }
        State::Loading => Err(server.loading().into()),
        State::Stopping => Err(Problem::stopping()),
    };

    match principal {
        Principal::Unauthenticated => readiness.map(|_| builder.probe(None)).map_err(Problem::for_stranger),
        _ => readiness.map(|warning| builder.probe(warning.as_deref())),
    }
}
