//! Authorization. Every client request for data or for control of the server passes through this module. A session
//! supplies the client's identity (`Principal`) and the operation (`Permission`), and receives either access to the store
//! or a denial. Internal threads need no authorization.

use std::net::SocketAddr;
use std::sync::Arc;

use kvd_resp::commands::Naming;
use kvd_resp::error::{NO_AUTH, NO_KEY_PERMISSION, RespError, no_permission};
use kvd_resp::{events, glob};
use kvd_types::{Command, Database, Databases, Forbidden, Grant, Key, Part};
use kvd_wire::rest::problem::Problem;
use kvd_wire::rest::watch::Filter;
use tracing::info;

use super::resources::Resources;
use super::state::ServerState;
use crate::tokens::Token;

/// The log target of audit lines, which are written at every log level.
pub(crate) const AUDIT: &str = "audit";

/// The maximum number of key prefixes listed in a permission error.
const NAMED_MAX: usize = 8;

/// A client's identity for the purpose of authorization.
#[derive(Clone, Debug)]
pub(super) enum Principal {
    /// Any client of a server without tokens. It has all permissions.
    Anyone,
    /// The server's owner, on the private socket.
    Owner,
    /// A client that has not authenticated yet.
    Unauthenticated,
    Authenticated(AuthenticatedUser),
}

/// A client that has authenticated with a token.
#[derive(Clone, Debug)]
pub(super) struct AuthenticatedUser {
    pub(super) token: Arc<Token>,
    /// The client's network address, or `None` if it is connected through a Unix socket.
    pub(super) address: Option<SocketAddr>,
}

/// The operation that a client needs permission for, independent of the protocol.
#[derive(Debug)]
pub(super) enum Permission<'a> {
    /// Read the values of these keys.
    Get(Database, &'a [&'a [u8]]),
    /// Execute these commands, directly or in an open transaction.
    Run(&'a [Command<'a>]),
    /// Begin, commit or roll back a transaction, or run a script. Each command inside is authorized separately.
    Transaction,
    /// List the keys with this prefix.
    Scan(Database, &'a [u8]),
    /// Watch the commits that match the filter.
    Watch(&'a Filter<'a>),
    /// Export the keys with this prefix, and their values.
    Export(&'a Key<'a>),
    /// Import a file. Each key is authorized as it is read.
    Import,
    DeletePrefix(&'a Key<'a>),
    Publish(&'a [u8]),
    /// Subscribe to these channels or patterns. Each message is authorized again before delivery.
    Subscribe(Naming, &'a [&'a [u8]]),
    /// Receive key invalidations. Each invalidation is authorized before delivery.
    Track,
    Swap(Databases),
    /// Read counters, sizes and limits.
    Stats,
    /// Read the settings, or list other clients' connections.
    Settings,
    /// Perform the named administrative action.
    Control(&'static str),
}

/// The error returned when a client lacks a permission.
#[derive(Debug)]
pub(super) struct Denied(Box<Reason>);

#[derive(Debug)]
struct Reason {
    /// The user whose request was denied, or `None` for an unauthenticated client.
    known: Option<AuthenticatedUser>,
    /// The part of the request that the token does not permit. `None` if the request needs an admin token.
    forbidden: Option<Forbidden>,
}

impl Principal {
    /// Checks whether the client may make this request. To add a permission, add a variant to `Permission` and an arm to
    /// `Authenticated::check_permission`.
    #[inline]
    pub(super) fn check_permission(&self, request: &Permission<'_>) -> Result<(), Denied> {
        match self {
            Principal::Anyone | Principal::Owner => Ok(()),
            Principal::Unauthenticated => Err(Denied(Box::new(Reason { known: None, forbidden: None }))),
            Principal::Authenticated(known) => known.check_permission(request).map_err(|forbidden| {
                let known = Some(known.clone());
                Denied(Box::new(Reason { known, forbidden }))
            }),
        }
    }

    /// Returns whether the client may be notified of changes to this key.
    pub(super) fn sees_key(&self, key: &Key<'_>) -> bool {
        self.has(|grant| grant.covers(key.database()) && grant.reads(key.as_bytes()))
    }

    /// Returns whether the client may be notified that this database was flushed.
    pub(super) fn sees_database(&self, database: Database) -> bool {
        self.has(|grant| grant.covers(database))
    }

    /// Returns whether the client may see this channel and its messages.
    pub(super) fn sees_channel(&self, channel: &[u8]) -> bool {
        self.has(|grant| grant.reads(channel))
    }

    fn has(&self, right: impl FnOnce(&Grant) -> bool) -> bool {
        match self {
            Principal::Anyone | Principal::Owner => true,
            Principal::Unauthenticated => false,
            Principal::Authenticated(known) => right(&known.token.grant),
        }
    }

    /// Returns the owner recorded for transactions that this client opens.
    pub(super) fn owner(&self) -> Owner {
        match self {
            Principal::Authenticated(known) => Owner(Some(known.token.id)),
            _ => Owner(None),
        }
    }

    /// Returns the client's name as shown in the log and to other clients.
    pub(super) fn name(&self) -> &str {
        match self {
            Principal::Anyone | Principal::Unauthenticated => "default",
            Principal::Owner => "owner",
            Principal::Authenticated(known) => &known.token.name,
        }
    }
}

/// Identifies the token that opened a transaction, including its permissions. Other tokens cannot see the transaction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Owner(Option<crate::tokens::Hash>);

impl AuthenticatedUser {
    /// Checks the token's permissions. The error holds the forbidden part of the request, or `None` if it needs an
    /// admin token.
    fn check_permission(&self, request: &Permission<'_>) -> Result<(), Option<Forbidden>> {
        let grant = &self.token.grant;
        let judge = |is_allowed, is_write| {
            if is_allowed { Ok(()) } else { Err(Some(Forbidden { is_write, part: Part::Whole })) }
        };
        let reads = |database, prefix| judge(grant.covers(database) && grant.reads(prefix), false);
        match request {
            Permission::Get(database, keys) => {
                judge(grant.covers(*database) && keys.iter().all(|key| grant.reads(key)), false)
            }
            Permission::Run([command]) => grant.allows(command).map_err(Some),
            Permission::Run(commands) => commands.iter().try_for_each(|command| grant.allows(command)).map_err(Some),
            Permission::Transaction => judge(grant.reads_any(), false),
            Permission::Scan(database, prefix) => reads(*database, prefix),
            Permission::Watch(Filter::Prefix(key) | Filter::Key(key)) => reads(key.database(), key.as_bytes()),
            Permission::Export(prefix) => reads(prefix.database(), prefix.as_bytes()),
            Permission::Import => judge(grant.writes_any(), true),
            Permission::DeletePrefix(prefix) => {
                judge(grant.covers(prefix.database()) && grant.writes(prefix.as_bytes()), true)
            }
            // Subscribers trust these channels to carry the store's own notifications for any database, so only admins
            // may publish there.
            Permission::Publish(channel) if channel.starts_with(events::CHANNEL_PREFIX) => judge(grant.is_admin, true),
            Permission::Publish(channel) => judge(grant.writes(channel), true),
            Permission::Subscribe(naming, names) => names.iter().try_for_each(|&name| {
                let is_about_keys = *naming != Naming::Shard
                    && (name.starts_with(events::CHANNEL_PREFIX) || name == events::INVALIDATE_CHANNEL);
                let prefix = if *naming == Naming::Pattern { glob::literal_prefix(name) } else { name };
                judge(grant.reads(prefix) || is_about_keys && grant.reads_any(), false)
            }),
            Permission::Track => judge(grant.reads_any(), false),
            Permission::Swap(databases) => grant.allows(&Command::ClearDatabases(*databases)).map_err(Some),
            Permission::Stats => Ok(()),
            Permission::Settings | Permission::Control(_) => {
                if grant.is_admin {
                    Ok(())
                } else {
                    Err(None)
                }
            }
        }
    }
}

impl Permission<'_> {
    /// Returns the action's name in the audit log. Only administrative actions and bulk changes are audited.
    fn audited(&self) -> Option<&'static str> {
        match self {
            Permission::Run(commands) => commands
                .iter()
                .any(|command| matches!(command, Command::Clear | Command::ClearDatabases(_)))
                .then_some("clear"),
            Permission::DeletePrefix(_) => Some("delete prefix"),
            Permission::Swap(_) => Some("swap databases"),
            Permission::Import => Some("import"),
            Permission::Control(action) => Some(action),
            _ => None,
        }
    }
}

impl ServerState {
    /// Authorizes a request and returns access to the store.
    #[inline]
    pub(super) fn authorize(&self, principal: &Principal, request: &Permission<'_>) -> Result<&Resources, Denied> {
        #[cfg(test)]
        tests::note(request);
        if !matches!(principal, Principal::Anyone) {
            authorize_and_audit(principal, request)?;
        }
        Ok(&self.resources)
    }
}

/// Authorizes and audits a request. It is not inlined, to keep the fast path short on servers without tokens.
#[inline(never)]
fn authorize_and_audit(principal: &Principal, request: &Permission<'_>) -> Result<(), Denied> {
    let outcome = principal.check_permission(request);
    audit(principal, request, outcome.is_ok());
    outcome
}

fn audit(principal: &Principal, request: &Permission<'_>, is_allowed: bool) {
    let Some(action) = request.audited() else { return };
    let address = match principal {
        Principal::Authenticated(AuthenticatedUser { address: Some(address), .. }) => address.to_string(),
        _ => "unix".to_owned(),
    };
    let outcome = if is_allowed { "allowed" } else { "refused" };
    info!(target: AUDIT, token = principal.name(), address, action, outcome);
}

impl Denied {
    /// Returns the part of the command that was denied.
    pub(super) fn part(&self) -> Part {
        self.0.forbidden.map_or(Part::Whole, |forbidden| forbidden.part)
    }

    /// Returns a human-readable message that says what the token permits.
    pub(super) fn detail(&self) -> String {
        let Some(AuthenticatedUser { token, .. }) = &self.0.known else { return NO_AUTH.to_owned() };
        let (name, grant) = (&token.name, &token.grant);
        let (verb, granted) = match self.0.forbidden {
            None => {
                return format!(
                    "permission denied for the token {name}: this operation needs a token created \
                 with --admin"
                );
            }
            Some(Forbidden { is_write: true, .. }) => ("write", grant.writes.iter().collect::<Vec<_>>()),
            Some(_) => ("read", grant.reads.iter().chain(&grant.writes).collect()),
        };
        if granted.is_empty() {
            return format!("the token {name} may not {verb} keys");
        }
        let mut names: Vec<String> =
            granted.iter().take(NAMED_MAX).map(|prefix| format!("\"{}\"", prefix.escape_ascii())).collect();
        if granted.len() > NAMED_MAX {
            names.push("..".to_owned());
        }
        let place = grant.databases.map_or(String::new(), |databases| {
            let numbers: Vec<String> = databases.iter().map(|database| database.to_string()).collect();
            format!(" in database {}", numbers.join(" or "))
        });
        format!("the token {name} may only {verb} keys that start with {}{place}", names.join(", "))
    }

    /// Returns the denial as a Redis error. `names_key` says whether the command has a key argument.
    pub(super) fn to_resp_error(&self, command: &str, names_key: bool) -> RespError {
        match (&self.0.known, self.0.forbidden) {
            (None, _) => NO_AUTH.into(),
            (Some(_), Some(_)) if names_key => NO_KEY_PERMISSION.into(),
            (Some(known), _) => no_permission(&known.token.name, command),
        }
    }
}

impl From<Denied> for Problem {
    fn from(denied: Denied) -> Problem {
        Problem::forbidden(denied.detail())
    }
}

#[cfg(test)]
mod tests;
