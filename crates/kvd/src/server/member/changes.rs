//! Administrative cluster operations: transferring leadership and removing a member.

use std::sync::Arc;

use kvd_cluster::Leader;
use kvd_wire::rest::problem::Problem;

use super::{LEADER_TIMEOUT, Member};
use crate::server::state::ServerState;

/// Transfers leadership to member `id`. Fails if it does not exist or does not become the leader in time.
pub(in crate::server) async fn lead(here: Option<&Member>, id: u64) -> Result<(), Problem> {
    let here = find(here, id)?;
    let cluster = Arc::clone(&here.cluster);
    if id == cluster.id() {
        return Ok(());
    }
    let asked = here.handle.spawn(async move { cluster.transfer(id).await });
    if !matches!(asked.await, Ok(Ok(()))) {
        return Err(Problem::members_unchanged(format!(
            "cannot transfer leadership to member {id}: it is unreachable \
             or too far behind"
        )));
    }
    let next = async {
        here.wait_leader_change(None).await;
        here.leader.clone().wait_for(|leader| *leader != Leader::Unknown).await.is_ok()
    };
    let is_known = tokio::time::timeout(LEADER_TIMEOUT, next).await;
    match here.cluster.leader() {
        Some((leader, _)) if is_known == Ok(true) && leader == id => Ok(()),
        _ => Err(Problem::members_unchanged(format!("member {id} has not become the leader: try again"))),
    }
}

/// Removes member `id`. A node first moves its replicas away, which continues after this call returns. Fails if the
/// member does not exist or is the leader, or if there is no quorum.
pub(in crate::server) async fn remove(shared: &ServerState, id: u64) -> Result<(), Problem> {
    let here = find(shared.member(), id)?;
    if let Some(node) = shared.node() {
        return node.let_leave(id).await;
    }
    let cluster = Arc::clone(&here.cluster);
    if id == cluster.id() {
        let why = format!(
            "member {id} is the leader: transfer leadership first with POST /v1/admin/lead or `kvcli member \
                 lead`"
        );
        return Err(Problem::members_unchanged(why));
    }
    let removed = here.handle.spawn(async move { cluster.remove(id).await });
    match tokio::time::timeout(LEADER_TIMEOUT, removed).await {
        Ok(Ok(Ok(()))) => Ok(()),
        Ok(Ok(Err(refused))) => Err(Problem::members_unchanged(refused.to_string())),
        _ => Err(Problem::outcome_unknown()),
    }
}

fn find(here: Option<&Member>, id: u64) -> Result<&Member, Problem> {
    let Some(here) = here else {
        return Err(Problem::members_unchanged("this server is not a member of a cluster".to_owned()));
    };
    if here.cluster.members().iter().any(|member| member.id == id) {
        return Ok(here);
    }
    Err(Problem::members_unchanged(format!(
        "the cluster has no member {id}; GET /v1/cluster or `kvcli status` lists the members"
    )))
}
