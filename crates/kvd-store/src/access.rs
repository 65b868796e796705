//! Describes what a request accesses. Authorization, routing, key latches and the reads of cross-partition requests all
//! derive from this one description.

use kvd_two_phase::LockSet;
use kvd_types::{
    Check, Command, Condition, Database, Databases, Key, Modify, Partitions, Rule, Transaction, Ttl, slot,
};

use crate::audit::AuditSubject;

/// The data or control that a request needs, independent of the protocol.
#[derive(Clone, Copy, Debug)]
pub enum Access<'a> {
    /// Only the client's own connection.
    Connection,
    /// Read the values of these keys. The GET fast paths use this variant, because it needs no `Key`.
    Get(Database, &'a [&'a [u8]]),
    /// Execute these commands, directly or in an open transaction.
    Commands(&'a [Command<'a>]),
    /// Execute an operation that may also read any other key in the database of its keys.
    Lookups(&'a Command<'a>),
    /// Evaluate the preconditions of a transaction.
    Checks(&'a [Check<'a>]),
    /// Record the revisions of these keys, as the preconditions of a later transaction.
    Watch(&'a [Key<'a>]),
    /// Read the values of these keys.
    Read(&'a [Key<'a>]),
    /// Run a script that declares these keys. Each command that the script calls is authorized separately.
    Script {
        database: Database,
        keys: &'a [&'a [u8]],
        writes: bool,
    },
    /// Begin, commit or roll back a transaction, or track reads. Each key is authorized when it is used.
    Transaction,
    /// List, watch or export the keys with this prefix.
    Scan(Database, &'a [u8]),
    /// Count the keys of a database.
    Count,
    /// Import a file, into one database or into those that it names. Each key is authorized as it is read.
    Import(Option<Database>),
    DeletePrefix(&'a Key<'a>),
    Swap(Databases),
    /// Publish to a channel. A reserved channel carries the store's own notifications.
    Publish {
        channel: &'a [u8],
        is_reserved: bool,
    },
    /// Subscribe to a channel or a pattern. Each message is authorized again before delivery.
    Subscribe {
        name: &'a [u8],
        is_pattern: bool,
        is_reserved: bool,
    },
    /// Change the function libraries, which all clients run.
    Libraries(&'a AuditSubject),
    /// Read counters, sizes and limits.
    Stats,
    /// Read the settings, or list other clients' connections.
    Settings,
    /// Perform the named administrative action.
    Control(&'static str, &'a AuditSubject),
}

/// Where a request must be executed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Route {
    /// In the store that received it.
    Here,
    /// In one partition. `slot` is the hash slot of the request's first key.
    Partition { number: u16, slot: u16 },
    /// In any partition, because the request needs a store but names no key.
    AnyPartition,
    /// In the store that received it, which coordinates several partitions.
    Several,
    /// In every partition, because the request does not name its keys.
    Everywhere,
    /// On the leader of the node group, which serves all subscribers.
    NodeGroup,
}

impl Access<'_> {
    /// Calls `visit` with each key that the request names, and with whether the request needs that key's value.
    pub fn each_key(&self, visit: &mut impl FnMut(Database, &[u8], bool)) {
        let mut visit_key = |key: &Key<'_>, needs_value| visit(key.database(), key.as_bytes(), needs_value);
        match *self {
            Access::Get(database, keys) | Access::Script { database, keys, .. } => {
                for key in keys {
                    visit(database, key, true);
                }
            }
            Access::Commands(commands) => {
                for command in commands {
                    each_key(command, &mut visit_key);
                }
            }
            Access::Lookups(command) => each_key(command, &mut visit_key),
            Access::Checks(checks) => {
                for check in checks {
                    visit_key(&check.key, compares(&check.condition));
                }
            }
            Access::Watch(keys) => {
                for key in keys {
                    visit_key(key, false);
                }
            }
            Access::Read(keys) => {
                for key in keys {
                    visit_key(key, true);
                }
            }
            _ => {}
        }
    }

    /// Returns whether the request may change any state of the server. Such a request is never sent twice.
    pub fn writes(&self) -> bool {
        match *self {
            Access::Commands(commands) => !commands.iter().all(is_read),
            Access::Lookups(command) => !is_read(command),
            Access::Script { writes, .. } => writes,
            Access::Connection
            | Access::Get(..)
            | Access::Read(_)
            | Access::Checks(_)
            | Access::Watch(_)
            | Access::Scan(..)
            | Access::Count => false,
            _ => true,
        }
    }

    /// Returns whether the request only reads keys that it names. Any up-to-date member can serve such a request.
    pub fn is_key_read(&self) -> bool {
        matches!(self, Access::Get(..) | Access::Commands(_) | Access::Read(_))
            && !self.writes()
            && !self.spans_keyspace()
    }

    /// Returns whether the request finds its keys by scanning.
    pub fn spans_keyspace(&self) -> bool {
        let scans = |command: &Command<'_>| {
            matches!(command, Command::List(_) | Command::ListSorted(_) | Command::Clear | Command::ClearDatabases(_))
        };
        match self {
            Access::Commands(commands) => commands.iter().any(scans),
            other => matches!(other, Access::Scan(..) | Access::Count | Access::DeletePrefix(_) | Access::Swap(_)),
        }
    }

    /// Returns whether the request may set an expiry. `has_default` says whether a default TTL is configured.
    pub fn uses_ttl(&self, has_default: bool) -> bool {
        match self {
            Access::Commands(commands) => commands.iter().any(|command| uses_ttl(command, has_default)),
            Access::Lookups(command) => uses_ttl(command, has_default),
            Access::Script { .. } | Access::Swap(_) => true,
            _ => false,
        }
    }

    /// Adds the keys that must be latched while the request runs in a partition.
    pub(crate) fn add_locks(&self, locks: &mut LockSet) {
        match self {
            // These requests may use keys that they have not declared.
            Access::Script { .. } | Access::Lookups(_) => *locks = LockSet::Whole,
            _ => self.each_key(&mut |_, key, _| locks.add(key)),
        }
    }

    /// Returns the route of the request in a partitioned store.
    pub fn route(&self, partitions: Partitions) -> Route {
        match self {
            _ if self.spans_keyspace() => Route::Everywhere,
            Access::Publish { .. } => Route::NodeGroup,
            Access::Get(..)
            | Access::Commands(_)
            | Access::Lookups(_)
            | Access::Watch(_)
            | Access::Read(_)
            | Access::Script { .. } => self.extend_route(Route::AnyPartition, partitions),
            _ => Route::Here,
        }
    }

    /// Returns the route of a transaction that has `route` so far, after adding this request's keys.
    pub fn extend_route(&self, mut route: Route, partitions: Partitions) -> Route {
        self.each_key(&mut |_, key, _| {
            route = match route {
                Route::Partition { number, .. } if number == partitions.of(key) => route,
                Route::Partition { .. } | Route::Several => Route::Several,
                _ => Route::Partition { number: partitions.of(key), slot: slot(key) },
            };
        });
        route
    }
}

fn compares(condition: &Condition) -> bool {
    matches!(condition, Condition::Value(_))
}

fn each_key(command: &Command<'_>, visit: &mut impl FnMut(&Key<'_>, bool)) {
    match command {
        Command::Set(set) => visit(&set.key, compares(&set.condition)),
        Command::MultiSet { sets } => {
            for set in sets {
                visit(&set.key, compares(&set.condition));
            }
        }
        Command::Delete(delete) => visit(&delete.key, compares(&delete.condition)),
        Command::MultiDelete { deletes, .. } => {
            for delete in deletes {
                visit(&delete.key, compares(&delete.condition));
            }
        }
        Command::DeleteList(_) => command.each_key(&mut |key| visit(key, false)),
        Command::Transaction(transaction) => {
            for check in &transaction.checks {
                visit(&check.key, compares(&check.condition));
            }
            for command in transaction.commands.iter().chain(transaction.otherwise.iter().flatten()) {
                each_key(command, visit);
            }
        }
        other => other.each_key(&mut |key| visit(key, true)),
    }
}

/// Returns whether a command is read-only.
pub(crate) fn is_read(command: &Command<'_>) -> bool {
    match command {
        Command::Get { .. }
        | Command::Peek { .. }
        | Command::GetAt { .. }
        | Command::History { .. }
        | Command::MultiGet { .. }
        | Command::List(_)
        | Command::ListSorted(_) => true,
        Command::Operation(operation) => !operation.writes(),
        Command::Transaction(transaction) => {
            transaction.commands.iter().chain(transaction.otherwise.iter().flatten()).all(is_read)
        }
        _ => false,
    }
}

/// Returns whether a command sets an expiry. `has_default` says whether a default TTL is configured.
///
/// The store's time advances in steps, so it must be updated before such a command. Otherwise a TTL would be shortened,
/// and a time that has just passed would appear to be in the future.
#[inline]
pub(crate) fn uses_ttl(command: &Command<'_>, has_default: bool) -> bool {
    let counts =
        |ttl: &Ttl| matches!(ttl, Ttl::Ms(_) | Ttl::At(_)) || has_default && matches!(ttl, Ttl::Default | Ttl::Keep);
    match command {
        Command::Set(set) => counts(&set.ttl),
        Command::MultiSet { sets } => sets.iter().any(|set| counts(&set.ttl)),
        Command::Modify(Modify { rule: Rule::Expire { ttl, .. }, .. }) => counts(ttl),
        Command::Modify(_) => has_default,
        Command::Operation(operation) => operation.writes() || operation.properties.uses_clock,
        Command::Transaction(transaction) => transaction_uses_ttl(transaction, has_default),
        _ => false,
    }
}

// The recursion stays here, so that `uses_ttl` can be inlined.
#[inline(never)]
fn transaction_uses_ttl(transaction: &Transaction<'_>, has_default: bool) -> bool {
    let mut commands = transaction.commands.iter().chain(transaction.otherwise.iter().flatten());
    commands.any(|command| uses_ttl(command, has_default))
}
