//! Lists, creates and revokes tokens on request. Only a cluster's tokens can be changed this way. A standalone server
//! uses its token file.

use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use kvd_cluster::ReplicatedEntries;
use kvd_rest::authorization::UNCONFIRMED;
use kvd_types::text::decode_utf8;
use tokio::time::timeout;
use tracing::warn;

use super::blocking;
use crate::access::Access;
use crate::audit::AuditSubject;
use crate::auth::authenticate::Auth;
use crate::auth::authorize::Principal;
use crate::auth::tokens::copy::stale_file_warning;
use crate::auth::tokens::file::{parse_tokens, to_text};
use crate::auth::tokens::replicated::{created, revocation_lines, revoked, was_revoked};
use crate::auth::tokens::{Token, Tokens};
use crate::error::StoreError;
use crate::replicated::member::Member;
use crate::store::Store;
use crate::util::every;

/// How long a request to list the tokens waits for a quorum. `kvd token` waits longer than this for the response.
const SYNC_TIMEOUT: Duration = Duration::from_secs(3);

/// How often a member checks whether its tokens have changed.
const CHECK_PERIOD: Duration = Duration::from_secs(2);

/// Returns the tokens in effect, in the format of tokens.toml, followed by a comment for each recorded revocation. If this
/// member cannot confirm that it knows the latest changes, the text starts with a comment that says so.
pub fn list_tokens<'a>(store: &'a Store, auth: &'a Auth) -> LocalBoxFuture<'a, String> {
    Box::pin(async move {
        let is_confirmed = timeout(SYNC_TIMEOUT, store.sync()).await.is_ok();
        let mut text = to_text(auth.current().tokens.iter().flat_map(Tokens::all));
        text += &auth.read_replicated(revocation_lines);
        if is_confirmed { text } else { format!("{UNCONFIRMED}{text}") }
    })
}

/// Logs a warning if a member's tokens.toml differs from the cluster's tokens. The check runs after startup, and after
/// each reload or token change.
pub fn check_token_file<'a>(store: &'a Store, auth: &'a Auth) -> LocalBoxFuture<'a, ()> {
    Box::pin(async move {
        if store.group().is_none() {
            return;
        }

        let mut ticks = every(CHECK_PERIOD);
        let (mut seen, mut checked) = (None, None);
        loop {
            ticks.tick().await;
            let version = auth.current().version;
            // After a token change, wait one period before comparing, so that `kvd token` has time to update the file.
            if seen.replace(version) != Some(version) || checked == seen {
                continue;
            }

            if auth.current().requires_auth() {
                store.sync().await;
            }
            let authenticator = auth.current();
            if auth.current().version != version {
                continue;
            }

            let compare =
                move |_| stale_file_warning(authenticator.file.as_deref()?, authenticator.tokens.as_ref()?.all());
            if let Ok(warning) = blocking::run(compare).await {
                checked = seen;
                if let Some(warning) = warning {
                    warn!("{warning}");
                }
            }
        }
    })
}

/// Adds the tokens in `text`, which has the format of tokens.toml. Fails if the text is invalid, a name is taken, an
/// imported token has been revoked, the server is standalone, or there is no leader. Each token gets an audit line.
///
/// The first token turns authentication on for all members, so it must come from the server's owner.
pub fn create_tokens<'a>(
    store: &'a Store,
    auth: &'a Auth,
    principal: &'a Principal,
    is_owner: bool,
    text: &'a [u8],
) -> LocalBoxFuture<'a, Result<(), StoreError>> {
    Box::pin(async move {
        let text = decode_utf8(text).map_err(|error| error.to_string());
        let tokens = text.and_then(|text| parse_tokens(&text).map_err(|error| format!("{error:#}")));
        authorize_creation(principal, tokens.as_deref().unwrap_or_default())?;

        let member = member(store)?;
        let tokens = tokens.map_err(StoreError::BadTokens)?;

        let authenticator = auth.current();
        if authenticator.is_disabled {
            let why = "security.tokens is \"none\" on this member: remove that setting, and run `kvd reload`";
            return Err(StoreError::MembersUnchanged(why.to_owned()));
        }
        if !authenticator.requires_auth() && !is_owner {
            let why =
                "this cluster does not require tokens: create the first token with `kvd token create` on a member";
            return Err(StoreError::MembersUnchanged(why.to_owned()));
        }
        if let Some(token) = tokens.iter().find(|token| authenticator.has_name(token.name.as_bytes())) {
            return Err(StoreError::BadTokens(format!("a token named {} already exists", token.name)));
        }
        // An import adds all users of a file, so repeating it must not undo a revocation.
        let is_revoked =
            |token: &&Token| token.is_imported && auth.read_replicated(|entries| was_revoked(token, entries));
        if let Some(Token { name, .. }) = tokens.iter().find(is_revoked) {
            return Err(StoreError::BadTokens(format!(
                "the token {name} has been revoked: remove its user from the import, or give the user another password"
            )));
        }

        change(store, member, created(&tokens)).await
    })
}

fn authorize_creation(principal: &Principal, tokens: &[Token]) -> Result<(), StoreError> {
    let authorize = |subject| principal.authorize(&Access::Control("create token", &subject));
    if tokens.is_empty() {
        authorize(AuditSubject::unread("tokens"))?;
    }
    for token in tokens {
        authorize(AuditSubject::named("token", &token.name))?;
    }
    Ok(())
}

/// Revokes a token. Fails if it does not exist or is the last one.
pub fn revoke_token<'a>(store: &'a Store, auth: &'a Auth, name: &'a str) -> LocalBoxFuture<'a, Result<(), StoreError>> {
    Box::pin(async move {
        let member = member(store)?;
        let authenticator = auth.current();
        let named = |token: &Token| token.name == name;
        let tokens = || authenticator.tokens.iter().flat_map(Tokens::all);

        let Some(token) = tokens().find(|token| named(token)) else {
            return Err(StoreError::BadTokens(format!("there is no token named {name}")));
        };
        if tokens().all(named) {
            return Err(StoreError::BadTokens(format!(
                "cannot revoke {name}: it is the only token, so no client could authenticate"
            )));
        }

        let changes = auth.read_replicated(|entries| revoked(token, entries));
        change(store, member, changes).await
    })
}

/// Replicates a token change. With partitions it also waits for the other nodes, because each of them authenticates clients.
async fn change(store: &Store, member: &Member, changes: ReplicatedEntries) -> Result<(), StoreError> {
    member.change_entries(changes).await?;
    store.let_nodes_catch_up().await;
    Ok(())
}

fn member(store: &Store) -> Result<&Member, StoreError> {
    let why = "this server is not a member of a cluster: use `kvd token` to change its token file";
    store.group().map(|group| &*group.member).ok_or_else(|| StoreError::MembersUnchanged(why.to_owned()))
}
