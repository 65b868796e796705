//! Authorization. A client's identity (`Principal`) is checked against what its request accesses (`Access`). Internal
//! threads need no authorization.

use std::net::SocketAddr;
use std::sync::Arc;

use kvd_redis::glob;
use kvd_types::{Command, Database, Databases, Forbidden, Grant, Key, Part};

use super::tokens::Token;
use crate::access::Access;
use crate::audit::{self, AuditSubject};
use crate::auth::tokens::secret::Hash;

/// The maximum number of key prefixes listed in a permission error.
const NAMED_MAX: usize = 8;

/// A client's identity for the purpose of authorization.
#[derive(Clone, Debug)]
pub enum Principal {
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
pub struct AuthenticatedUser {
    pub token: Arc<Token>,
    /// The client's network address, or `None` if it is connected through a Unix socket.
    pub address: Option<SocketAddr>,
}

/// The error returned when a client lacks a permission.
#[derive(Clone, Debug)]
pub struct Denied(Box<Reason>);

#[derive(Clone, Debug)]
struct Reason {
    /// The client's token, or `None` for an unauthenticated client.
    token: Option<Arc<Token>>,
    /// The part of the request that the token does not permit. `None` if the request needs an admin token.
    forbidden: Option<Forbidden>,
    subject: Subject,
    /// Whether the request deletes keys without naming them.
    is_clear: bool,
}

/// The kind of thing to which access was denied.
#[derive(Clone, Copy, Debug)]
pub enum Subject {
    Key,
    Channel,
    Database,
    AllDatabases,
    Other,
}

impl Principal {
    /// Checks that the client may make this request, and writes an audit line if the request needs one.
    #[inline]
    pub fn authorize(&self, access: &Access<'_>) -> Result<(), Denied> {
        if matches!(self, Principal::Anyone) { Ok(()) } else { self.check_and_audit(access) }
    }

    /// Not inlined, to keep the fast path short on servers without tokens.
    #[inline(never)]
    fn check_and_audit(&self, access: &Access<'_>) -> Result<(), Denied> {
        let result = self.check_permission(access);
        if let Some((action, subject)) = audited_action(access) {
            let address = match self {
                Principal::Authenticated(AuthenticatedUser { address: Some(address), .. }) => address.to_string(),
                _ => "unix".to_owned(),
            };
            audit::log(self.name(), &address, action, &subject, result.is_ok());
        }
        result
    }

    /// Checks that the client may make a request whose subject is not known yet, and audits only a refusal. The caller must
    /// call [`Principal::authorize`] once it has read the subject.
    pub fn authorize_unread(&self, access: &Access<'_>) -> Result<(), Denied> {
        self.check_permission(access).or_else(|_| self.authorize(access))
    }

    /// Checks that the client may make this request, without an audit line. Use this for a check that precedes
    /// [`Principal::authorize`].
    #[inline]
    pub fn check_permission(&self, access: &Access<'_>) -> Result<(), Denied> {
        let deny = |token, forbidden| {
            Denied(Box::new(Reason { token, forbidden, subject: Subject::of(access), is_clear: is_clear(access) }))
        };
        match self {
            Principal::Anyone | Principal::Owner => Ok(()),
            Principal::Unauthenticated if matches!(access, Access::Connection) => Ok(()),
            Principal::Unauthenticated => Err(deny(None, None)),
            Principal::Authenticated(AuthenticatedUser { token, .. }) => {
                allows(token, access).map_err(|forbidden| deny(Some(Arc::clone(token)), forbidden))
            }
        }
    }

    /// Returns whether the client may be notified of changes to this key.
    pub fn sees_key(&self, key: &Key<'_>) -> bool {
        self.has(|grant| grant.covers(key.database()) && grant.reads(key.as_bytes()))
    }

    /// Returns whether the client may be notified that this database was flushed.
    pub fn sees_database(&self, database: Database) -> bool {
        self.has(|grant| grant.covers(database))
    }

    /// Returns whether the client may see this channel and its messages.
    pub fn sees_channel(&self, channel: &[u8]) -> bool {
        match self {
            Principal::Authenticated(user) => may_subscribe(&user.token, channel, false),
            other => matches!(other, Principal::Anyone | Principal::Owner),
        }
    }

    fn has(&self, right: impl FnOnce(&Grant) -> bool) -> bool {
        match self {
            Principal::Anyone | Principal::Owner => true,
            Principal::Unauthenticated => false,
            Principal::Authenticated(user) => right(&user.token.grant),
        }
    }

    /// Returns the owner recorded for transactions that this client opens.
    pub fn owner(&self) -> Owner {
        match self {
            Principal::Authenticated(user) => Owner(Some(user.token.id)),
            _ => Owner(None),
        }
    }

    /// Returns the client's name as shown in the log and to other clients.
    pub fn name(&self) -> &str {
        match self {
            Principal::Anyone | Principal::Unauthenticated => "default",
            Principal::Owner => "owner",
            Principal::Authenticated(user) => &user.token.name,
        }
    }
}

/// Identifies the token that opened a transaction, including its permissions. Other tokens cannot see the transaction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Owner(Option<Hash>);

/// Checks a token's permissions. The error holds the forbidden part of the request, or `None` if the request needs an
/// admin token.
fn allows(token: &Token, access: &Access<'_>) -> Result<(), Option<Forbidden>> {
    let Token { grant, restrictions, .. } = token;
    let require =
        |is_allowed, is_write| if is_allowed { Ok(()) } else { Err(Some(Forbidden { is_write, part: Part::Whole })) };
    let reads = |database, prefix: &[u8]| require(grant.covers(database) && grant.reads(prefix), false);
    let writes = |key: &Key<'_>| require(grant.covers(key.database()) && grant.writes(key.as_bytes()), true);

    match *access {
        _ if restrictions.no_clear && is_clear(access) => require(false, true),
        Access::Connection | Access::Stats | Access::Count => Ok(()),
        Access::Get(database, keys) | Access::Script { database, keys, .. } => {
            keys.iter().try_for_each(|key| reads(database, key))
        }
        Access::Commands(commands) => commands.iter().try_for_each(|command| grant.allows(command)).map_err(Some),
        Access::Lookups(command) => {
            let mut reads_all = Ok(());
            command.each_key(&mut |key| reads_all = reads(key.database(), b""));
            grant.allows(command).map_err(Some).and(reads_all)
        }
        Access::Checks(checks) => checks.iter().try_for_each(|check| reads(check.key.database(), check.key.as_bytes())),
        Access::Watch(keys) | Access::Read(keys) => {
            keys.iter().try_for_each(|key| reads(key.database(), key.as_bytes()))
        }
        Access::Transaction => require(grant.reads_any(), false),
        Access::Scan(database, prefix) => reads(database, prefix),
        Access::Import(_) => require(grant.writes_any(), true),
        Access::Libraries(_) => {
            require(Database::all().all(|database| grant.covers(database)) && grant.writes(b""), true)
        }
        Access::DeletePrefix(prefix) => writes(prefix),
        Access::Swap(databases) => grant.allows(&Command::ClearDatabases(databases)).map_err(Some),
        // Subscribers trust the reserved channels to carry notifications for any database, so only admins may publish there.
        Access::Publish { is_reserved: true, .. } => require(grant.is_admin, true),
        Access::Publish { channel, .. } => match &restrictions.publish {
            Some(patterns) => require(matches_any(patterns, channel), true),
            None => require(grant.writes(channel), true),
        },
        // Without patterns, the reserved channels are open to all readers, because each notification is authorized by its key.
        Access::Subscribe { is_reserved: true, .. } if restrictions.subscribe.is_none() => {
            require(grant.reads_any(), false)
        }
        Access::Subscribe { name, is_pattern, .. } => require(may_subscribe(token, name, is_pattern), false),
        Access::Settings | Access::Control(..) => grant.is_admin.then_some(()).ok_or(None),
    }
}

fn may_subscribe(token: &Token, name: &[u8], is_pattern: bool) -> bool {
    match &token.restrictions.subscribe {
        // As in Redis, a pattern must equal a granted pattern, unless all channels are granted.
        Some(patterns) if is_pattern => patterns.iter().any(|pattern| pattern == "*" || pattern.as_bytes() == name),
        Some(patterns) => matches_any(patterns, name),
        None => token.grant.reads(if is_pattern { glob::literal_prefix(name) } else { name }),
    }
}

fn matches_any(patterns: &[String], channel: &[u8]) -> bool {
    patterns.iter().any(|pattern| glob::matches(pattern.as_bytes(), channel))
}

/// Returns whether a request deletes keys without naming them. Any prefix counts, because it can cover a whole database.
fn is_clear(access: &Access<'_>) -> bool {
    match access {
        Access::Commands(commands) => cleared_by(commands) != Databases::NONE,
        other => matches!(other, Access::DeletePrefix(_) | Access::Swap(_)),
    }
}

/// Returns the databases that these commands may clear.
fn cleared_by(commands: &[Command<'_>]) -> Databases {
    commands.iter().fold(Databases::NONE, with_cleared)
}

fn with_cleared(databases: Databases, command: &Command<'_>) -> Databases {
    match command {
        Command::Transaction(transaction) => {
            transaction.commands.iter().chain(transaction.otherwise.iter().flatten()).fold(databases, with_cleared)
        }
        Command::Clear => databases.with(Database::ZERO),
        Command::ClearDatabases(cleared) => cleared.iter().fold(databases, Databases::with),
        _ => databases,
    }
}

/// Returns a request's name and subject in the audit log. Only administrative actions and bulk changes are audited.
fn audited_action(access: &Access<'_>) -> Option<(&'static str, AuditSubject)> {
    Some(match *access {
        Access::Commands(commands) if is_clear(access) => ("clear", AuditSubject::databases(cleared_by(commands))),
        Access::DeletePrefix(prefix) => {
            let database = AuditSubject::databases(prefix.database().into());
            ("delete prefix", AuditSubject::named("prefix", prefix.as_bytes()).join("in", &database))
        }
        Access::Swap(databases) => ("swap databases", AuditSubject::databases(databases)),
        Access::Import(Some(database)) => ("import", AuditSubject::databases(database.into())),
        Access::Import(None) => ("import", AuditSubject::fixed("the databases that the file names")),
        Access::Libraries(subject) => ("change libraries", subject.clone()),
        Access::Control(action, subject) => (action, subject.clone()),
        _ => return None,
    })
}

impl Subject {
    fn of(access: &Access<'_>) -> Subject {
        match access {
            Access::Commands([Command::ClearDatabases(Databases::ALL)]) => Subject::AllDatabases,
            Access::Commands([Command::ClearDatabases(_)]) => Subject::Database,
            Access::Get(..)
            | Access::Commands(_)
            | Access::Lookups(_)
            | Access::Checks(_)
            | Access::Watch(_)
            | Access::Read(_)
            | Access::Script { .. } => Subject::Key,
            Access::Publish { .. } | Access::Subscribe { .. } => Subject::Channel,
            _ => Subject::Other,
        }
    }
}

impl Denied {
    /// Returns the name of the client's token, or `None` for an unauthenticated client.
    pub(crate) fn token_name(&self) -> Option<&str> {
        self.0.token.as_ref().map(|token| &*token.name)
    }

    pub fn subject(&self) -> Subject {
        self.0.subject
    }

    /// Returns the part of the command that was denied.
    pub fn part(&self) -> Part {
        self.0.forbidden.map_or(Part::Whole, |forbidden| forbidden.part)
    }

    /// Returns a human-readable message that says what the token permits.
    pub fn detail(&self) -> String {
        let Some(token) = &self.0.token else { return "authentication is required".to_owned() };
        let name = &token.name;
        let grant = &token.grant;

        if token.restrictions.no_clear && self.0.is_clear {
            return format!(
                "the token {name} may not clear a database or delete by prefix: name the keys to delete, or use a token \
                 that may clear"
            );
        }

        let (verb, granted) = match self.0.forbidden {
            None => {
                return format!(
                    "permission denied for the token {name}: this operation needs a token created with --admin"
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

        let scope = grant.databases.map_or(String::new(), |databases| {
            let numbers: Vec<String> = databases.iter().map(|database| database.to_string()).collect();
            format!(" in database {}", numbers.join(" or "))
        });
        format!("the token {name} may only {verb} keys that start with {}{scope}", names.join(", "))
    }
}
