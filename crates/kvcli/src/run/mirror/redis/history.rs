//! Keeps the mirror from destroying data that the source has lost, for example in a restart or a failover.
//!
//! With each write to the target, the mirror stores how far it has read the history of each primary. A later session starts only
//! if the source continues those histories, or if following it would change none of the target's keys.

use anyhow::anyhow;

use super::compare::Pair;
use super::info::Info;
use super::node::Node;
use super::primaries::Primaries;
use super::replication::Position;
use super::store::{Kvd, Scan, Store};
use crate::escape::escape;
use crate::exit::{Exit, Failure};
use crate::run::mirror::Stopped;
use crate::run::mirror::target::{History, State};

/// Returns the current history of each primary.
pub(super) async fn read(source: &Primaries) -> Result<Vec<History>, Stopped> {
    let mut member_ids = source.primary_members().map(|member| member.id.clone());
    let history = |(node, replication): (&Node, Info)| History {
        replication_id: replication.text("master_replid").to_owned(),
        offset: replication.number("master_repl_offset").unwrap_or(0),
        run_id: node.info.text("run_id").to_owned(),
        member_id: member_ids.next(),
    };
    Ok(source.nodes.iter().zip(source.read_replication().await?).map(history).collect())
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
fn continues(info: &Info, history: &History) -> bool {
    if !has_id(info, &history.replication_id) {
        // A primary changes its ID when it creates or frees its backlog. Unlike a promotion, that leaves no previous ID.
        let has_previous_id = info.text("master_replid2").contains(|digit| digit != '0');
        return !history.run_id.is_empty()
            && info.text("run_id") == history.run_id
            && !has_previous_id
            && info.keys() > 0;
    }

    if info.text("master_replid") == history.replication_id {
        info.number("master_repl_offset").unwrap_or(0) >= history.offset
    } else {
        info.number("second_repl_offset").is_some_and(|first_own_offset| first_own_offset > history.offset)
    }
}

/// Returns whether the source is known to have all writes that the target has.
fn is_intact(source: &Primaries, histories: &[History]) -> bool {
    // A primary that has given away its last slot becomes a replica, and the other primaries have its keys.
    let owners = source.nodes.iter().zip(source.primary_members()).filter(|(_, member)| !member.slots.is_empty());
    let are_owners_intact =
        owners.into_iter().all(|(node, _)| histories.iter().any(|history| continues(&node.info, history)));

    let is_covered = |history: &History| {
        source.nodes.iter().any(|node| continues(&node.info, history))
            || are_owners_intact && is_member(source, history)
    };
    !histories.is_empty() && histories.iter().all(is_covered)
}

/// Fails if following the source could destroy data that only the target still has.
pub(super) async fn require_no_loss(source: &Primaries, target: &Kvd, state: &State) -> Result<(), Stopped> {
    if is_intact(source, &stored(state)) {
        return Ok(());
    }

    let stores = Pair { source: Store::Redis(source), target: Store::Kvd(target) };
    let mut scan = Scan::start(stores.target, None).await?;
    while let Some(mut names) = scan.next(stores.target).await? {
        names.retain(|name| !name.is_staging_key());
        let Some(difference) = stores.differences(&names).await?.pop() else { continue };

        let error = anyhow!(
            "the source may have restarted without its data, or lost writes in a restart or failover; following it would \
             replace or delete keys of the target, such as `{}` in database {}",
            escape(&difference.name.key),
            difference.name.db
        );
        let advice = "`kvcli mirror verify` lists the differences; to keep the target's keys, run `kvcli mirror cutover \
            --force` without --from; to replace them with the source's, repeat the command with --accept-loss";
        return Err(Stopped::Permanently(Failure::new(Exit::Conflict, error).hint(advice)));
    }
    Ok(())
}
