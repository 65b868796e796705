//! Keeps the mirror from destroying writes that a kvd source has lost, for example because its files were replaced by an older
//! copy. Such a source keeps its epoch, but either lacks the newest commit that the target has, or has it in another timeline.

use kvd_client::{Client, Position, StatusCode};
use kvd_rest::copies::OTHER_HISTORY;

use super::Stopped;
use super::target::State;

/// Returns whether the source has lost a commit that the target may have.
pub(super) async fn has_lost_writes(source: &Client, state: &State) -> Result<bool, Stopped> {
    let Some(received) = state.received.as_ref().or(state.position.as_ref()) else { return Ok(false) };
    let Some(received) = Position::parse(received) else { return Ok(false) };
    if refusal(source, &received).await?.is_none() {
        return Ok(false);
    }

    // A member that is catching up refuses the position too, so only a linearizable read proves that the commit is missing.
    if source.exact_position().await?.behind(&received) > 0 {
        return Ok(true);
    }
    // The source has the revision now, so it can compare the timelines.
    Ok(refusal(source, &received).await?.is_some_and(|reason| reason.contains(OTHER_HISTORY)))
}

/// Returns the reason why the source cannot continue after `position`, or `None` if it can.
async fn refusal(source: &Client, position: &Position) -> Result<Option<String>, Stopped> {
    match source.changes(position).await {
        Ok(_) => Ok(None),
        Err(error) if error.status() == Some(StatusCode::GONE) => Ok(Some(error.to_string())),
        Err(error) => Err(error.into()),
    }
}

/// Fails if following the source could destroy data that only the target still has.
pub(super) async fn require_no_loss(source: &Client, state: &State) -> Result<(), Stopped> {
    if has_lost_writes(source, state).await? { Err(lost_writes()) } else { Ok(()) }
}

pub(super) fn lost_writes() -> Stopped {
    let message = "the source has lost writes that the target has, in a crash or because its files were replaced by an \
        older copy; following it would delete them";
    let advice = "`kvcli mirror verify` lists the differences; to keep the target's keys, run `kvcli mirror cutover \
        --force` without --from; to replace them with the source's, add --accept-loss to the command that has just failed";
    Stopped::conflict(message, advice)
}
