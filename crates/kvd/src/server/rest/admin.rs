//! REST endpoints for the status and administration of the server and its cluster.

use std::rc::Rc;

use bytes::Bytes;
use http::Response;
use hyper::body::Incoming;
use kvd_engine::Engine;
use kvd_types::{Grant, Limit, Revision};
use kvd_wire::rest::partitions::Revisions;
use kvd_wire::rest::problem::Problem;
use kvd_wire::rest::request::Operation;
use kvd_wire::rest::response::ResponseBuilder;

use super::routed::preauthorized;
use super::session::Session;
use crate::server::authorize::{self, AuthenticatedUser, Principal};
use crate::server::member::{self, Member};
use crate::server::resources::Resources;
use crate::server::state::{ServerState, State};
use crate::server::{health, reloading, status, tokens};

impl Session {
    /// Handles a status or administration request. `changes` is the authenticator's change counter when the client was
    /// authenticated.
    pub(super) async fn about(
        &self,
        operation: Operation<'_>,
        answer: &ResponseBuilder,
        body: &mut Incoming,
        mut principal: Rc<Principal>,
        changes: u64,
    ) -> Result<Response<Bytes>, Problem> {
        let (shared, is_stranger) = (&*self.shared, matches!(*principal, Principal::Unauthenticated));
        match operation {
            Operation::Stats => {
                let engine = stats_engine(shared, &principal)?;
                Ok(answer.stats(&match shared.node() {
                    Some(_) => self.executor.router().stats(shared).await,
                    None => status::stats(shared, engine),
                }))
            }
            Operation::Partitions => {
                let revision = stats_engine(shared, &principal)?.revision();
                Ok(answer.cluster(revision, &shared.node().map(|node| node.places()).unwrap_or_default()))
            }
            Operation::Metrics => {
                let engine = stats_engine(shared, &principal)?;
                let stats = shared.node().map_or_else(|| status::stats(shared, engine), |node| node.stats(shared));
                let health = health::of_store(shared).await;
                let (cluster, places) = (shared.member().map(Member::members), shared.node().map(|node| node.places()));
                Ok(answer.metrics(
                    env!("CARGO_PKG_VERSION"),
                    &stats,
                    cluster.as_ref().map(|cluster| (cluster, &health, places.as_ref())),
                ))
            }
            Operation::Cluster => {
                let revision = stats_engine(shared, &principal)?.revision();
                Ok(answer.cluster(revision, &shared.member().map(Member::members).unwrap_or_default()))
            }
            Operation::Health => {
                let revision = stats_engine(shared, &principal)?.revision();
                Ok(answer.cluster(revision, &health::of_store(shared).await))
            }
            Operation::Lead(member) => {
                shared.authorize(&principal, &authorize::Permission::Control("lead"))?;
                member::lead(shared.member(), member).await.map(|()| answer.done())
            }
            Operation::Remove(member) => {
                shared.authorize(&principal, &authorize::Permission::Control("remove"))?;
                member::remove(shared, member).await.map(|()| answer.done())
            }
            Operation::Tokens => {
                shared.authorize(&principal, &authorize::Permission::Settings)?;
                Ok(answer.tokens(tokens::list(shared, &self.executor).await))
            }
            Operation::CreateTokens => {
                shared.authorize(&principal, &authorize::Permission::Control("create token"))?;
                let (text, _reserved) = self.read_body(body, Limit::BatchBytes, &mut principal, changes).await?;
                tokens::create(shared, self.executor.router(), &text).await.map(|()| answer.done())
            }
            Operation::RevokeToken(name) => {
                shared.authorize(&principal, &authorize::Permission::Control("revoke token"))?;
                tokens::revoke(shared, self.executor.router(), &name).await.map(|()| answer.done())
            }
            Operation::Whoami => {
                let revision = stats_engine(shared, &principal)?.revision();
                Ok(match &*principal {
                    Principal::Authenticated(AuthenticatedUser { token, .. }) => {
                        answer.whoami(revision, Some(&token.name), &token.grant, token.expires_ms)
                    }
                    _ => answer.whoami(revision, None, &Grant::all(), None),
                })
            }
            Operation::Info => Ok(answer.info(&status::info(shared, stats_engine(shared, &principal)?))),
            Operation::Snapshot { wait } => snapshot(shared, &principal, wait, answer).await,
            Operation::Reload => {
                let inside = shared.authorize(&principal, &authorize::Permission::Control("reload"))?;
                inside.engine()?;
                Ok(answer.reloaded(reloading::request_reload(&inside.reload_requests).await?))
            }
            Operation::OpenApi => Ok(answer.openapi()),
            Operation::Options => Ok(answer.options()),
            Operation::Healthz => Ok(answer.probe(None)),
            Operation::Readyz => match status::readiness(shared) {
                Ok(warning) => Ok(answer.probe(warning.as_deref().filter(|_| !is_stranger))),
                Err(problem) => Err(if is_stranger { problem.for_stranger() } else { problem }),
            },
            of_keys => unreachable!("`session` handles operations on keys: {of_keys:?}"),
        }
    }
}

/// Checks that the client may read statistics, and returns the store.
fn stats_engine<'s>(shared: &'s ServerState, principal: &Principal) -> Result<&'s Engine, Problem> {
    shared.authorize(principal, &authorize::Permission::Stats)?.engine()
}

/// Requests a snapshot of the server's store and, on a partitioned node, of each replica.
async fn snapshot(
    shared: &ServerState,
    principal: &Principal,
    wait: bool,
    answer: &ResponseBuilder,
) -> Result<Response<Bytes>, Problem> {
    let request = authorize::Permission::Control("snapshot");
    let inside = shared.authorize(principal, &request)?;
    let ticket = ask_for_snapshot(inside)?;
    let replicas = shared.node().map(|node| node.replicas()).unwrap_or_default();
    let tickets = replicas.iter().map(|replica| ask_for_snapshot(preauthorized(&replica.shared, &request)?));
    let tickets = tickets.collect::<Result<Vec<_>, _>>()?;
    if !wait {
        return Ok(answer.accepted());
    }
    let own = snapshot_made(inside, ticket).await?;
    if shared.node().is_none() {
        return Ok(answer.snapshotted(own));
    }
    let mut revisions = Revisions::default();
    for (replica, ticket) in replicas.into_iter().zip(tickets) {
        match snapshot_made(preauthorized(&replica.shared, &request)?, ticket).await {
            Ok(revision) => drop(revisions.0.insert(replica.number, revision)),
            // The replica has moved to another node.
            Err(_) if replica.shared.state() == State::Stopping && shared.state() != State::Stopping => {}
            Err(problem) => {
                let detail = format!("partition {}: {}", replica.number, problem.detail());
                return Err(problem.with_detail(detail));
            }
        }
    }
    let mut response = answer.snapshotted(revisions.highest());
    revisions.add_to(response.headers_mut());
    Ok(response)
}

/// Requests a snapshot, and returns a ticket for awaiting it.
fn ask_for_snapshot(inside: &Resources) -> Result<u64, Problem> {
    match inside.engine()?.durability().ok_or_else(Problem::in_memory)?.failure {
        Some(reason) => Err(Problem::journal_failed(reason)),
        None => Ok(inside.snapshots.request()),
    }
}

/// Waits for the snapshot, and returns its revision.
async fn snapshot_made(inside: &Resources, ticket: u64) -> Result<Revision, Problem> {
    inside.snapshots.wait_for_result(ticket).await.map_err(Problem::no_snapshot)?;
    Ok(inside.engine()?.durability().and_then(|durability| durability.snapshot).unwrap_or_default())
}
