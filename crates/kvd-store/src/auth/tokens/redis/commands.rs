//! Applies Redis's ACL rules on commands. A token has no such rules, so they are reduced to the rights that a token has:
//! reading, writing, clearing, changing the database, publishing, subscribing and administration.

use std::collections::{BTreeMap, BTreeSet};

use kvd_redis::{COMMANDS, CommandSpec, Flags};

/// The commands that decide a right other than reading and writing, each with its ACL categories in Redis 7 and Valkey.
const TRACKED: [(&str, &[&str]); 9] = [
    ("flushall", &["@keyspace", "@write", "@slow", "@dangerous"]),
    ("flushdb", &["@keyspace", "@write", "@slow", "@dangerous"]),
    ("swapdb", &["@keyspace", "@write", "@fast", "@dangerous"]),
    ("select", &["@connection", "@fast"]),
    ("publish", &["@pubsub", "@fast"]),
    ("spublish", &["@pubsub", "@fast"]),
    ("subscribe", &["@pubsub", "@slow"]),
    ("psubscribe", &["@pubsub", "@slow"]),
    ("ssubscribe", &["@pubsub", "@slow"]),
];

// A token may run all commands of such a group, or none.
const CLEARING: &[&str] = &["flushall", "flushdb", "swapdb"];
const PUBLISHING: &[&str] = &["publish", "spublish"];
const SUBSCRIBING: &[&str] = &["subscribe", "psubscribe", "ssubscribe"];

/// The commands that every token with write access may run. Their exclusion is only reported, so that such users stay importable.
const FOR_ALL_WRITERS: [(&[u8], &str); 3] = [
    (b"function", "FUNCTION LOAD if it may write every key"),
    (b"restore", "RESTORE on its keys"),
    (b"@dangerous", "RESTORE on its keys"),
];

/// The administrative commands. A token that is not an admin enforces their exclusion, except for [`FOR_ALL_WRITERS`].
const ADMINISTRATIVE: &str = "\
    acl bgrewriteaof bgsave client|kill client|list client|pause client|unblock config config|get config|resetstat \
    config|rewrite config|set debug failover function migrate module monitor psync replconf replicaof restore save \
    script|flush script|kill shutdown slaveof sync";

/// The effect of the rules on commands.
#[derive(Default)]
pub(super) struct Commands {
    /// Whether every command is permitted.
    pub(super) is_all: bool,
    /// Whether any permitted command reads keys.
    pub(super) reads: bool,
    /// Whether any permitted command writes keys.
    pub(super) writes: bool,
    /// The permitted commands in [`TRACKED`].
    permitted: BTreeSet<&'static str>,
    /// The last rule that excluded each command in [`TRACKED`], escaped for display.
    exclusions: BTreeMap<&'static str, String>,
    /// The rules that a token cannot enforce, escaped for display.
    unsupported: Vec<String>,
    /// The commands that a token may run although their category is excluded. They give no further access to keys.
    pub(super) tolerated: Option<&'static str>,
    /// The excluded commands in [`FOR_ALL_WRITERS`].
    pub(super) tolerated_writes: BTreeSet<&'static str>,
}

impl Commands {
    pub(super) fn all() -> Commands {
        let permitted = TRACKED.iter().map(|(command, _)| *command).collect();
        Commands { is_all: true, reads: true, writes: true, permitted, ..Commands::default() }
    }

    /// Applies `+NAME`, where the name is a command or a category in lower case.
    pub(super) fn allow(&mut self, name: &[u8]) {
        let rule = format!("+{}", name.escape_ascii());

        // A rule such as `+select|1` permits a command only with that first argument.
        let command = name.split(|byte| *byte == b'|').next().unwrap_or_default();
        let is_extended = tracked(command).any(|command| !self.permitted.contains(command));
        self.permitted.extend(tracked(command));
        if command != name && is_extended {
            return self.unsupported.push(rule);
        }

        let has_all_data_commands = self.reads && self.writes && self.unsupported.is_empty();
        match name {
            _ if has_all_data_commands => {}
            b"@connection" | b"@pubsub" | b"select" => {}
            b"publish" | b"spublish" | b"subscribe" | b"psubscribe" | b"ssubscribe" => {}
            b"@read" => self.reads = true,
            b"@write" => self.writes = true,
            _ => {
                let (reads, writes) = key_access(name);
                self.reads |= reads;
                self.writes |= writes;
                self.unsupported.push(rule);
            }
        }
    }

    /// Excludes a command or a category, whose name is in lower case. `rule` is the cause, escaped for display.
    pub(super) fn deny(&mut self, name: &[u8], rule: &str) {
        self.is_all = false;
        self.reads &= name != b"@read";
        self.writes &= name != b"@write";
        for command in tracked(name) {
            self.permitted.remove(command);
            self.exclusions.insert(command, rule.to_owned());
        }

        let writes = FOR_ALL_WRITERS.iter().filter(|(excluded, _)| *excluded == name);
        self.tolerated_writes.extend(writes.map(|(_, command)| *command));
        match name {
            b"@dangerous" => self.tolerated = Some("KEYS and SORT on its keys, and INFO, LATENCY and SLOWLOG"),
            b"@admin" => self.tolerated = self.tolerated.or(Some("LATENCY and SLOWLOG")),
            b"@pubsub" => {}
            _ if TRACKED.iter().any(|(command, _)| command.as_bytes() == name) => {}
            _ if ADMINISTRATIVE.split(' ').any(|command| command.as_bytes() == name) => {}
            _ => self.unsupported.push(rule.to_owned()),
        }
    }

    /// Returns whether the nearest token may clear a database. SWAPDB alone does not earn that right, because the usual rules
    /// against clearing name only the other two commands.
    pub(super) fn clears(&self) -> bool {
        self.permits_any(&["flushall", "flushdb"])
    }

    pub(super) fn selects(&self) -> bool {
        self.permitted.contains("select")
    }

    pub(super) fn publishes(&self) -> bool {
        self.permits_any(PUBLISHING)
    }

    pub(super) fn subscribes(&self) -> bool {
        self.permits_any(SUBSCRIBING)
    }

    fn permits_any(&self, commands: &[&str]) -> bool {
        commands.iter().any(|command| self.permitted.contains(command))
    }

    /// Returns the rules that the nearest token does not enforce.
    pub(super) fn unsupported_rules(&self) -> Vec<String> {
        let mut rules = self.unsupported.clone();
        if rules.is_empty() && self.writes && !self.reads {
            rules.push("+@write without +@read".to_owned());
        }

        let groups = [(CLEARING, self.clears()), (PUBLISHING, self.publishes()), (SUBSCRIBING, self.subscribes())];
        for (group, _) in groups.into_iter().filter(|(_, is_granted)| *is_granted) {
            let (permitted, excluded): (Vec<&str>, Vec<&str>) =
                group.iter().partition(|command| self.permitted.contains(*command));
            for command in excluded {
                let exclusion = self.exclusions.get(command).cloned();
                let rule = exclusion.unwrap_or_else(|| format!("+{} without +{command}", permitted[0]));
                if !rules.contains(&rule) {
                    rules.push(rule);
                }
            }
        }
        rules
    }
}

/// Returns the commands in [`TRACKED`] that have this name or belong to this category.
fn tracked(name: &[u8]) -> impl Iterator<Item = &'static str> {
    let is_name = move |candidate: &&str| candidate.as_bytes() == name;
    let rows = TRACKED.iter().filter(move |(command, categories)| is_name(command) || categories.iter().any(is_name));
    rows.map(|(command, _)| *command)
}

/// Returns whether a command or category can read keys, and whether it can write them.
fn key_access(name: &[u8]) -> (bool, bool) {
    match name {
        // Redis checks each command of a script or transaction on its own.
        b"@admin" | b"@scripting" | b"@transaction" => (false, false),
        _ if name.starts_with(b"function") || name.starts_with(b"fcall") => (false, false),
        [b'@', ..] => (true, true),
        _ => {
            // A command's name also stands for its subcommands.
            let is_named = |command: &&CommandSpec| {
                command.name.as_bytes().strip_prefix(name).is_some_and(|rest| matches!(rest, [] | [b'|', ..]))
            };
            let has_flag = |flag| COMMANDS.iter().filter(is_named).any(|command| command.flags.has(flag));
            (has_flag(Flags::READ), has_flag(Flags::WRITE))
        }
    }
}
