//! Administrative cluster operations: transferring leadership and removing a member.

use std::sync::Arc;

use kvd_cluster::Leader;

use super::member::{LEADER_TIMEOUT, Member};
use crate::error::StoreError;

/// Transfers leadership to member `id`. Fails if it does not exist or does not become the leader in time.
pub(crate) async fn transfer_to(here: Option<&Member>, id: u64) -> Result<(), StoreError> {
    let here = find_member(here, id)?;
    if id == here.cluster().id() {
        return Ok(());
    }

    here.hand_over(Some(id)).await.map_err(|_| {
        StoreError::MembersUnchanged(format!(
            "cannot transfer leadership to member {id}: it is too far behind, or not all members can reach it. Check the \
             alarms in `kvcli status`"
        ))
    })?;

    let mut leader = here.cluster().watch_leader();
    let next = async { leader.wait_for(|leader| *leader != Leader::Unknown).await.is_ok() };
    let is_known = tokio::time::timeout(LEADER_TIMEOUT, next).await;
    match here.cluster().leader() {
        Some((leader, _)) if is_known == Ok(true) && leader == id => Ok(()),
        _ => Err(StoreError::MembersUnchanged(format!("member {id} has not become the leader: try again"))),
    }
}

/// Removes member `id`. Fails if the member does not exist or is the leader, or if there is no quorum.
pub(crate) async fn remove_member(member: Option<&Member>, id: u64) -> Result<(), StoreError> {
    let member = find_member(member, id)?;
    let cluster = Arc::clone(member.cluster());
    if id == cluster.id() {
        let why = format!(
            "member {id} is the leader: transfer leadership first with POST /v1/admin/lead or `kvcli member \
                 lead`"
        );
        return Err(StoreError::MembersUnchanged(why));
    }

    let removed = member.runtime().spawn(member.cluster().delegate(async move { cluster.remove(id).await }));
    match tokio::time::timeout(LEADER_TIMEOUT, removed).await {
        Ok(Ok(Ok(()))) => Ok(()),
        Ok(Ok(Err(refused))) => Err(StoreError::MembersUnchanged(refused.to_string())),
        _ => Err(StoreError::OUTCOME_UNKNOWN),
    }
}

/// Returns this server's member. Fails unless its cluster has a member `id`.
pub(crate) fn find_member(here: Option<&Member>, id: u64) -> Result<&Member, StoreError> {
    let Some(here) = here else {
        return Err(StoreError::MembersUnchanged("this server is not a member of a cluster".to_owned()));
    };
    if here.cluster().members().iter().any(|member| member.id == id) {
        return Ok(here);
    }
    Err(StoreError::MembersUnchanged(format!(
        "the cluster has no member {id}; GET /v1/cluster or `kvcli status` lists the members"
    )))
}
