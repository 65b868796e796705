//! Keeps the mirror from destroying data that the source has lost, for example in a restart or a failover.
//!
//! With each write to the target, the mirror stores how far it has read the history of each primary. A later session starts only
//! if the source continues those histories, or if following it would change none of the target's keys.
//!
//! In a cluster, a history has a member ID only while its primary has slots. Any other primary has no keys that it could lose.

use super::cluster::Member;
use super::compare::Pair;
use super::databases::count_keys;
use super::info::Info;
use super::node::Node;
use super::primaries::Primaries;
use super::replication::Position;
use super::store::{Kvd, Scan, Store};
use crate::escape::escape;
use crate::run::mirror::Stopped;
use crate::run::mirror::comparison::DifferenceKind;
use crate::run::mirror::target::{History, State};

/// Returns the current history of each primary.
pub(super) async fn read(source: &Primaries) -> Result<Vec<History>, Stopped> {
    let mut member_ids = source.primary_members().map(id_if_owner);
    let history = |(node, replication): (&Node, Info)| History {
        replication_id: replication.text("master_replid").to_owned(),
        offset: replication.number("master_repl_offset").unwrap_or(0),
        run_id: node.info.text("run_id").to_owned(),
        member_id: member_ids.next().flatten(),
    };
    Ok(source.nodes.iter().zip(source.read_replication().await?).map(history).collect())
}

/// Returns the ID of a member that owns or imports a slot.
pub(super) fn id_if_owner(member: &Member) -> Option<String> {
    (!member.slots.is_empty() || member.has_open_slot).then(|| member.id.clone())
}

/// Returns the stored histories. kvcli 0.2.0 stored only a position.
fn stored(state: &State) -> Vec<History> {
    if let Some(redis) = state.redis.as_ref().filter(|redis| !redis.histories.is_empty()) {
        return redis.histories.clone();
    }

    let history = |position: Position| History {
        replication_id: position.id.to_string(),
        offset: position.offset,
        ..History::default()
    };
    Position::parse_all(state).into_iter().map(history).collect()
}

/// Returns whether the server's current or previous history has this ID.
pub(super) fn has_id(info: &Info, replication_id: &str) -> bool {
    !replication_id.is_empty() && [info.text("master_replid"), info.text("master_replid2")].contains(&replication_id)
}

/// Returns the name under which the state knows the source. A source at a new address keeps its name if it shares a history.
pub(super) fn source_name(source: &Primaries, state: Option<&State>) -> String {
    let is_shared = |history: &History| {
        source.nodes.iter().any(|node| has_id(&node.info, &history.replication_id)) || is_member(source, history)
    };
    match state {
        Some(state) if stored(state).iter().any(is_shared) => state.source.clone(),
        _ => source.address.to_string(),
    }
}

fn is_member(source: &Primaries, history: &History) -> bool {
    source.members.iter().any(|member| Some(&member.id) == history.member_id.as_ref())
}

/// Returns whether a server has all writes of `history`.
fn continues(info: &Info, has_keys: bool, history: &History) -> bool {
    if !has_id(info, &history.replication_id) {
        // A primary changes its ID when it creates or frees its backlog. Unlike a promotion, that leaves no previous ID.
        let has_previous_id = info.text("master_replid2").contains(|digit| digit != '0');
        return !history.run_id.is_empty() && info.text("run_id") == history.run_id && !has_previous_id && has_keys;
    }

    if info.text("master_replid") == history.replication_id {
        info.number("master_repl_offset").unwrap_or(0) >= history.offset
    } else {
        info.number("second_repl_offset").is_some_and(|first_own_offset| first_own_offset > history.offset)
    }
}

/// Returns whether the source is known to have all writes that the target has.
async fn is_intact(source: &Primaries, histories: &[History]) -> Result<bool, Stopped> {
    let mut ended: Vec<&History> = histories.iter().collect();
    let mut are_owners_intact = source.is_cluster();
    let mut members = source.primary_members();
    for node in &source.nodes {
        let has_keys = count_keys(node).await? > 0;
        let is_continued = |history: &History| continues(&node.info, has_keys, history);

        ended.retain(|history| !is_continued(history));
        if members.next().is_some_and(|member| !member.slots.is_empty()) {
            are_owners_intact &= histories.iter().any(is_continued);
        }
    }

    // A primary that has given away its last slot can become a replica or leave, and the other primaries have its keys.
    if are_owners_intact {
        ended.retain(|history| history.member_id.is_some() && !is_member(source, history));
        if !ended.is_empty() {
            let drained = drained_run_ids(source).await?;
            ended.retain(|history| history.run_id.is_empty() || !drained.contains(&history.run_id));
        }
    }
    Ok(!histories.is_empty() && ended.is_empty())
}

/// Returns the run IDs of the servers that have left the cluster since the last session, and are still running without keys.
async fn drained_run_ids(source: &Primaries) -> Result<Vec<String>, Stopped> {
    let mut run_ids = Vec::new();
    for address in source.address.known_members_except(&source.endpoints()) {
        // A server that does not respond may have failed with its keys.
        if let Ok(node) = Node::open(&address).await
            && count_keys(&node).await? == 0
        {
            run_ids.push(node.info.text("run_id").to_owned());
        }
    }
    Ok(run_ids)
}

/// Fails if following the source could destroy data that only the target still has.
pub(super) async fn require_no_loss(source: &Primaries, target: &Kvd, state: &State) -> Result<(), Stopped> {
    if Box::pin(is_intact(source, &stored(state))).await? {
        return Ok(());
    }

    let stores = Pair { source: Store::Redis(source), target: Store::Kvd(target) };
    let shows_restarts = source.nodes.iter().all(|node| node.info.shows_restarts());
    let mut scan = Scan::start(stores.target, None).await?;
    while let Some(mut names) = scan.next(stores.target).await? {
        names.retain(|name| !name.is_staging_key());
        let Some(difference) = stores.differences(&names).await?.pop() else { continue };

        let name = difference.name;
        let data = format!("keys of the target, such as `{}` in database {}", escape(&name.key), name.db);
        let shows_loss = shows_restarts || stores.source.count_keys().await? == 0;
        return Err(if shows_loss { probable_loss(&data) } else { undetectable_loss(&data) });
    }

    if let Some((DifferenceKind::Different, _)) = stores.library_difference().await? {
        let data = "function libraries of the target";
        return Err(if shows_restarts { probable_loss(data) } else { undetectable_loss(data) });
    }
    Ok(())
}

fn probable_loss(data: &str) -> Stopped {
    let message = format!(
        "the source may have restarted without its data, or lost writes in a restart or failover; following it would \
         replace or delete {data}"
    );
    let advice = "`kvcli mirror verify` lists the differences; to keep the target's keys, run `kvcli mirror cutover \
        --force` without --from; to replace them with the source's, add --accept-loss to the command that has just failed";
    Stopped::conflict(&message, advice)
}

fn undetectable_loss(data: &str) -> Stopped {
    let message = format!(
        "the source reports neither a run ID nor a replication ID, so the mirror cannot tell new writes from a loss of \
         data; following it would replace or delete {data}"
    );
    let advice = "unless you know that the source has lost data, its values are the newer ones: repeat the command with \
        --accept-loss to copy them; `kvcli mirror verify` lists the differences";
    Stopped::conflict(&message, advice)
}
