//! Lists, creates and revokes tokens on request. Only a cluster's tokens can be changed this way. A standalone server
//! uses its token file.

use std::rc::Rc;
use std::time::Duration;

use kvd_cluster::Tokens as Agreed;
use kvd_wire::rest::problem::Problem;
use kvd_wire::text::decode_utf8;
use tokio::time::{MissedTickBehavior, interval, timeout};
use tracing::warn;

use super::blocking;
use super::execute::Executor;
use super::member::Member;
use super::partitions::{Router, Sessions};
use super::state::ServerState;
use crate::tokens::{Token, Tokens, UNCONFIRMED, created, parse, revoked, stale_file_warning, to_text};

/// How long a request to list the tokens waits for a quorum. `kvd token` waits longer than this for the response.
const SYNC_TIMEOUT: Duration = Duration::from_secs(3);

/// How often a member checks whether its tokens have changed.
const CHECK_PERIOD: Duration = Duration::from_secs(2);

/// Returns the tokens in effect, in the format of tokens.toml. If this member cannot confirm that it knows the latest changes,
/// the text starts with a comment that says so.
pub(super) async fn list(shared: &ServerState, executor: &Executor) -> String {
    let is_confirmed = timeout(SYNC_TIMEOUT, executor.sync()).await.is_ok();
    let text = to_text(shared.authenticator.newest().tokens().into_iter().flat_map(Tokens::all));
    if is_confirmed { text } else { format!("{UNCONFIRMED}{text}") }
}

/// Logs a warning if a member's tokens.toml differs from the cluster's tokens. The check runs after startup, and after
/// each reload or token change.
pub(super) async fn check_file(sessions: Rc<Sessions>) {
    let Sessions { shared, executor, .. } = &*sessions;
    let mut ticks = interval(CHECK_PERIOD);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let (mut seen, mut checked) = (None, None);
    loop {
        ticks.tick().await;
        let version = shared.authenticator.changes();
        // After a token change, wait one period before comparing, so that `kvd token` has time to update the file.
        if seen.replace(version) != Some(version) || checked == seen || shared.member().is_none() {
            continue;
        }
        if shared.authenticator.newest().requires_auth() {
            executor.sync().await;
        }
        let gate = shared.authenticator.newest();
        if shared.authenticator.changes() != version {
            continue;
        }
        let compare = move |_| stale_file_warning(gate.file.as_deref()?, gate.tokens()?.all());
        if let Ok(warning) = blocking::run(compare).await {
            checked = seen;
            if let Some(warning) = warning {
                warn!("{warning}");
            }
        }
    }
}

/// Adds the tokens in `text`, which has the format of tokens.toml. Fails if the text is invalid, a name is taken, the
/// server is standalone, or there is no leader.
pub(super) async fn create(shared: &ServerState, router: &Rc<Router>, text: &[u8]) -> Result<(), Problem> {
    let member = member(shared)?;
    let text = decode_utf8(text).map_err(|error| Problem::bad_configuration(error.to_string()))?;
    let tokens = parse(&text).map_err(|error| Problem::bad_configuration(format!("{error:#}")))?;
    let gate = shared.authenticator.newest();
    if !gate.requires_auth() {
        let why = "this cluster does not require tokens: set security.tokens on all members first";
        return Err(Problem::members_unchanged(why.to_owned()));
    }
    if let Some(token) = tokens.iter().find(|token| gate.has_name(token.name.as_bytes())) {
        return Err(Problem::bad_configuration(format!("a token named {} already exists", token.name)));
    }
    change(shared, member, router, created(&tokens)).await
}

/// Revokes a token. Fails if it does not exist or is the last one.
pub(super) async fn revoke(shared: &ServerState, router: &Rc<Router>, name: &str) -> Result<(), Problem> {
    let member = member(shared)?;
    let gate = shared.authenticator.newest();
    let named = |token: &Token| token.name == name;
    let tokens = || gate.tokens().into_iter().flat_map(Tokens::all);
    if !tokens().any(named) {
        return Err(Problem::bad_configuration(format!("there is no token named {name}")));
    }
    if tokens().all(named) {
        return Err(Problem::bad_configuration(format!(
            "cannot revoke {name}: it is the only token, so no client could authenticate"
        )));
    }
    change(shared, member, router, revoked(name)).await
}

/// Replicates a token change. With partitions it also waits for the other nodes, because each of them authenticates
/// clients.
async fn change(shared: &ServerState, member: &Member, router: &Rc<Router>, tokens: Agreed) -> Result<(), Problem> {
    member.change_tokens(tokens).await?;
    if shared.node().is_some() {
        router.let_nodes_catch_up().await;
    }
    Ok(())
}

fn member(shared: &ServerState) -> Result<&Member, Problem> {
    let why = "this server is not a member of a cluster: use `kvd token` to change its token file";
    shared.member().ok_or_else(|| Problem::members_unchanged(why.to_owned()))
}
