//! The door: every way from a client to the data, or to control of the server. A session says which client asks (`Principal`) and
//! what for (`Request`); then it gets what is inside, or the reason why not. Threads that serve no client are inside already.

use std::net::SocketAddr;
use std::sync::Arc;

use kvd_types::{Command, Database, Databases, Forbidden, Grant, Key, Part};
use kvd_wire::resp::commands::Naming;
use kvd_wire::resp::error::{NO_AUTH, NO_KEY_PERMISSION, Refusal, no_permission};
use kvd_wire::resp::{events, glob};
use kvd_wire::rest::problem::Problem;
use kvd_wire::rest::watch::Filter;
use tracing::info;

use super::inside::Inside;
use super::shared::Shared;
use crate::tokens::Token;

/// What the log calls lines about who did what; they are written at any level.
pub(crate) const AUDIT: &str = "audit";

/// Most beginnings of keys that a refusal names.
const NAMED_MAX: usize = 8;

/// A client, as far as its rights go.
#[derive(Clone, Debug)]
pub(super) enum Principal {
    /// One of a server without tokens, where every client may do everything.
    Anyone,
    /// The server's owner, on the private socket.
    Owner,
    /// One that has yet to say who it is.
    Stranger,
    Known(Known),
}

/// A client that has said its token.
#[derive(Clone, Debug)]
pub(super) struct Known {
    pub(super) token: Arc<Token>,
    /// None for a Unix socket.
    pub(super) address: Option<SocketAddr>,
}

/// What a client asks for, in any protocol.
#[derive(Debug)]
pub(super) enum Request<'a> {
    /// The values of these keys.
    Get(Database, &'a [&'a [u8]]),
    /// To have these carried out, in an open transaction too.
    Run(&'a [Command<'a>]),
    /// To open a transaction, to commit it, or to give it up; to run a script. Each command in it is judged when it comes.
    Transaction,
    /// The names of keys that begin so.
    Walk(Database, &'a [u8]),
    /// Every commit that the filter lets through.
    Watch(&'a Filter<'a>),
    /// All keys that begin so, with their values.
    Export(&'a Key<'a>),
    /// To set the keys of a file. Each is judged when it is read.
    Import,
    /// To delete all keys that begin so.
    DeletePrefix(&'a Key<'a>),
    /// To send a message to this channel.
    Publish(&'a [u8]),
    /// The messages of these channels or patterns. Each message is judged again when it is sent.
    Subscribe(Naming, &'a [&'a [u8]]),
    /// Invalidations of keys. Each is judged when it is sent.
    Track,
    /// To swap all keys of these databases.
    Swap(Databases),
    /// Counters, sizes and limits.
    Figures,
    /// Settings, and connections of others.
    Settings,
    /// To do this with the server.
    Control(&'static str),
}

/// A client may not do what it asks for.
#[derive(Debug)]
pub(super) struct Denied(Box<Reason>);

#[derive(Debug)]
struct Reason {
    /// None of a stranger.
    known: Option<Known>,
    /// The part of the request that its rights do not cover; none for what takes an admin.
    forbidden: Option<Forbidden>,
}

impl Principal {
    /// Whether the client may do this. A permission is a variant of `Request` and its arm in `Known::may`.
    #[inline]
    pub(super) fn may(&self, request: &Request<'_>) -> Result<(), Denied> {
        match self {
            Principal::Anyone | Principal::Owner => Ok(()),
            Principal::Stranger => Err(Denied(Box::new(Reason { known: None, forbidden: None }))),
            Principal::Known(known) => known.may(request).map_err(|forbidden| {
                let known = Some(known.clone());
                Denied(Box::new(Reason { known, forbidden }))
            }),
        }
    }

    /// Whether the client may learn that this key has changed.
    pub(super) fn sees_key(&self, key: &Key<'_>) -> bool {
        self.has(|grant| grant.covers(key.database()) && grant.reads(key.as_bytes()))
    }

    /// Whether it may learn that this database was flushed.
    pub(super) fn sees_database(&self, database: Database) -> bool {
        self.has(|grant| grant.covers(database))
    }

    /// Whether it may learn of this channel, and of what clients publish there.
    pub(super) fn sees_channel(&self, channel: &[u8]) -> bool {
        self.has(|grant| grant.reads(channel))
    }

    fn has(&self, right: impl FnOnce(&Grant) -> bool) -> bool {
        match self {
            Principal::Anyone | Principal::Owner => true,
            Principal::Stranger => false,
            Principal::Known(known) => right(&known.token.grant),
        }
    }

    /// Whose the transactions are that it opens.
    pub(super) fn owner(&self) -> Owner {
        match self {
            Principal::Known(known) => Owner(Some(known.token.id)),
            _ => Owner(None),
        }
    }

    /// How the log and other clients call it.
    pub(super) fn name(&self) -> &str {
        match self {
            Principal::Anyone | Principal::Stranger => "default",
            Principal::Owner => "owner",
            Principal::Known(known) => &known.token.name,
        }
    }
}

/// Who has opened a transaction, and with which rights: to others it is not there.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Owner(Option<crate::tokens::Hash>);

impl Known {
    /// # Errors
    /// The part that its rights do not cover; none for what takes an admin.
    fn may(&self, request: &Request<'_>) -> Result<(), Option<Forbidden>> {
        let grant = &self.token.grant;
        let judge = |is_allowed, is_write| {
            if is_allowed { Ok(()) } else { Err(Some(Forbidden { is_write, part: Part::Whole })) }
        };
        let reads = |database, prefix| judge(grant.covers(database) && grant.reads(prefix), false);
        match request {
            Request::Get(database, keys) => {
                judge(grant.covers(*database) && keys.iter().all(|key| grant.reads(key)), false)
            }
            Request::Run([command]) => grant.allows(command).map_err(Some),
            Request::Run(commands) => commands.iter().try_for_each(|command| grant.allows(command)).map_err(Some),
            Request::Transaction => judge(grant.reads_any(), false),
            Request::Walk(database, prefix) => reads(*database, prefix),
            Request::Watch(Filter::Prefix(key) | Filter::Key(key)) => reads(key.database(), key.as_bytes()),
            Request::Export(prefix) => reads(prefix.database(), prefix.as_bytes()),
            Request::Import => judge(grant.writes_any(), true),
            Request::DeletePrefix(prefix) => {
                judge(grant.covers(prefix.database()) && grant.writes(prefix.as_bytes()), true)
            }
            // Subscribers take these for the word of the store, about any database.
            Request::Publish(channel) if channel.starts_with(events::CHANNEL_PREFIX) => judge(grant.is_admin, true),
            Request::Publish(channel) => judge(grant.writes(channel), true),
            Request::Subscribe(naming, names) => names.iter().try_for_each(|&name| {
                let is_about_keys = *naming != Naming::Shard
                    && (name.starts_with(events::CHANNEL_PREFIX) || name == events::INVALIDATE_CHANNEL);
                let prefix = if *naming == Naming::Pattern { glob::literal_prefix(name) } else { name };
                judge(grant.reads(prefix) || is_about_keys && grant.reads_any(), false)
            }),
            Request::Track => judge(grant.reads_any(), false),
            Request::Swap(databases) => grant.allows(&Command::ClearDatabases(*databases)).map_err(Some),
            Request::Figures => Ok(()),
            Request::Settings | Request::Control(_) => {
                if grant.is_admin {
                    Ok(())
                } else {
                    Err(None)
                }
            }
        }
    }
}

impl Request<'_> {
    /// What the log tells of it: what changes the server, or all there is.
    fn audited(&self) -> Option<&'static str> {
        match self {
            Request::Run(commands) => commands
                .iter()
                .any(|command| matches!(command, Command::Clear | Command::ClearDatabases(_)))
                .then_some("clear"),
            Request::DeletePrefix(_) => Some("delete prefix"),
            Request::Swap(_) => Some("swap databases"),
            Request::Import => Some("import"),
            Request::Control(action) => Some(action),
            _ => None,
        }
    }
}

impl Shared {
    /// Lets a client in, for this request.
    ///
    /// # Errors
    /// The client may not do that.
    #[inline]
    pub(super) fn enter(&self, principal: &Principal, request: &Request<'_>) -> Result<&Inside, Denied> {
        #[cfg(test)]
        tests::note(request);
        if !matches!(principal, Principal::Anyone) {
            judge(principal, request)?;
        }
        Ok(&self.inside)
    }
}

/// Out of line, so that a server without tokens has the short way.
#[inline(never)]
fn judge(principal: &Principal, request: &Request<'_>) -> Result<(), Denied> {
    let outcome = principal.may(request);
    audit(principal, request, outcome.is_ok());
    outcome
}

fn audit(principal: &Principal, request: &Request<'_>, is_allowed: bool) {
    let Some(action) = request.audited() else { return };
    let address = match principal {
        Principal::Known(Known { address: Some(address), .. }) => address.to_string(),
        _ => "unix".to_owned(),
    };
    let outcome = if is_allowed { "allowed" } else { "refused" };
    info!(target: AUDIT, token = principal.name(), address, action, outcome);
}

impl Denied {
    /// The part of a command that is not for the client.
    pub(super) fn part(&self) -> Part {
        self.0.forbidden.map_or(Part::Whole, |forbidden| forbidden.part)
    }

    /// For people: what the client may do instead.
    pub(super) fn detail(&self) -> String {
        let Some(Known { token, .. }) = &self.0.known else { return NO_AUTH.to_owned() };
        let (name, grant) = (&token.name, &token.grant);
        let (verb, granted) = match self.0.forbidden {
            None => return format!("the token {name} may not do this: it takes one that was made with --admin"),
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
        format!("the token {name} may {verb} keys that begin with {}{place}, and no others", names.join(", "))
    }

    /// In Redis' words, of this command, which names a key or not.
    pub(super) fn refusal(&self, command: &str, names_key: bool) -> Refusal {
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
