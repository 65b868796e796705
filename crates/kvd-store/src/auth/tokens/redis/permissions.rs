//! Applies Redis's ACL rules on keys, commands and databases, and finds the nearest grant. Rules on channels have no effect,
//! because a token's key prefixes also apply to channels.

use anyhow::{Context as _, bail, ensure};
use kvd_redis::{COMMANDS, CommandSpec, Flags};
use kvd_types::{Database, Databases, Grant};

/// The permissions of a Redis user, or of one of its selectors.
#[derive(Default)]
pub(super) struct Permissions {
    patterns: Vec<KeyPattern>,
    commands: Commands,
    /// The databases that Valkey's rule `db=` permits, or `None` for all.
    databases: Option<Databases>,
}

/// A rule that starts with `~` or `%`.
struct KeyPattern {
    /// The rule, escaped for display.
    rule: String,
    /// The longest prefix that all matching keys share.
    prefix: Vec<u8>,
    /// Whether the pattern matches every key with that prefix.
    is_prefix: bool,
    reads: bool,
    writes: bool,
}

/// The effect of the rules on commands.
#[derive(Default)]
struct Commands {
    /// Whether every command is permitted.
    is_all: bool,
    /// Whether any permitted command reads keys.
    reads: bool,
    /// Whether any permitted command writes keys.
    writes: bool,
    /// The rules that a token cannot enforce, escaped for display.
    unsupported: Vec<String>,
}

impl Permissions {
    /// Applies one rule. An error does not quote the rule, which may be a mistyped password.
    pub(super) fn apply(&mut self, rule: &[u8]) -> anyhow::Result<()> {
        match &rule.to_ascii_lowercase()[..] {
            b"allkeys" | b"~*" => self.patterns = vec![KeyPattern::parse(b"~*")?],
            b"resetkeys" => self.patterns.clear(),
            [b'~' | b'%', ..] => self.patterns.push(KeyPattern::parse(rule)?),

            b"allcommands" | b"+@all" => {
                self.commands = Commands { is_all: true, reads: true, writes: true, unsupported: Vec::new() };
            }
            b"nocommands" | b"-@all" => self.commands = Commands::default(),
            [b'+', name @ ..] => self.commands.allow(name),
            [b'-', name @ ..] => self.commands.deny(name),

            b"alldbs" => self.databases = None,
            b"resetdbs" => self.databases = Some(Databases::from_iter([])),
            [b'd', b'b', b'=', numbers @ ..] => self.databases = Some(parse_databases(numbers)?),

            b"allchannels" | b"resetchannels" | [b'&', ..] => {}
            _ => bail!("expected an ACL rule, such as on, >PASSWORD, ~PREFIX* or +@read"),
        }
        Ok(())
    }

    /// Returns the narrowest grant that covers all permitted reads and writes of keys.
    pub(super) fn nearest_grant(&self) -> Grant {
        let has_all_keys = self.patterns.iter().any(KeyPattern::permits_everything);
        if has_all_keys && self.commands.is_all && self.databases.is_none() {
            return Grant::all();
        }

        let mut grant = Grant::default();
        for pattern in &self.patterns {
            if pattern.writes && self.commands.writes {
                grant.writes.push(pattern.prefix.clone());
            } else if pattern.reads && self.commands.reads {
                grant.reads.push(pattern.prefix.clone());
            }
        }

        let has_database = self.databases.is_none_or(|databases| databases.iter().next().is_some());
        if has_database && grant.reads_any() { Grant { databases: self.databases, ..grant } } else { Grant::default() }
    }

    /// Returns the rules that the nearest grant does not enforce.
    pub(super) fn unsupported_rules(&self) -> Vec<String> {
        // A token can read every key that it can write.
        let patterns = self.patterns.iter().filter(|pattern| !pattern.is_prefix || !pattern.reads);
        let mut rules: Vec<String> = patterns.map(|pattern| pattern.rule.clone()).collect();

        rules.extend(self.commands.unsupported.iter().cloned());
        if self.commands.unsupported.is_empty() && self.commands.writes && !self.commands.reads {
            rules.push("+@write without +@read".to_owned());
        }
        rules
    }
}

impl KeyPattern {
    fn parse(rule: &[u8]) -> anyhow::Result<KeyPattern> {
        const EXPECTED: &str = "expected a key pattern that starts with ~, %R~, %W~ or %RW~";
        let tilde = rule.iter().position(|byte| *byte == b'~').context(EXPECTED)?;
        let (reads, writes) = match &rule[..tilde].to_ascii_uppercase()[..] {
            b"" | b"%RW" | b"%WR" => (true, true),
            b"%R" => (true, false),
            b"%W" => (false, true),
            _ => bail!(EXPECTED),
        };

        let mut prefix = Vec::new();
        let mut rest = &rule[tilde + 1..];
        loop {
            rest = match rest {
                [] | [b'*' | b'?' | b'[', ..] => break,
                [b'\\', byte, rest @ ..] | [byte, rest @ ..] => {
                    prefix.push(*byte);
                    rest
                }
            };
        }

        let is_prefix = !rest.is_empty() && rest.iter().all(|byte| *byte == b'*');
        Ok(KeyPattern { rule: rule.escape_ascii().to_string(), prefix, is_prefix, reads, writes })
    }

    fn permits_everything(&self) -> bool {
        self.is_prefix && self.prefix.is_empty() && self.reads && self.writes
    }
}

impl Commands {
    /// Applies `+NAME`, where the name is a command or a category in lower case.
    fn allow(&mut self, name: &[u8]) {
        match name {
            _ if self.is_all => {}
            b"@connection" => {}
            b"@read" => self.reads = true,
            b"@write" => self.writes = true,
            _ => {
                let (reads, writes) = key_access(name);
                self.reads |= reads;
                self.writes |= writes;
                self.unsupported.push(format!("+{}", name.escape_ascii()));
            }
        }
    }

    /// Applies `-NAME`, where the name is a command or a category in lower case.
    fn deny(&mut self, name: &[u8]) {
        self.is_all = false;
        self.reads &= name != b"@read";
        self.writes &= name != b"@write";
        self.unsupported.push(format!("-{}", name.escape_ascii()));
    }
}

/// Returns whether a command or category can read keys, and whether it can write them.
fn key_access(name: &[u8]) -> (bool, bool) {
    match name {
        // Redis checks each command of a script or transaction on its own.
        b"@admin" | b"@pubsub" | b"@scripting" | b"@transaction" => (false, false),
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

/// Parses a list of database numbers, and omits the databases that kvd does not have.
fn parse_databases(numbers: &[u8]) -> anyhow::Result<Databases> {
    let mut databases = Vec::new();
    for number in numbers.split(|byte| *byte == b',') {
        let is_number = !number.is_empty() && number.iter().all(u8::is_ascii_digit);
        ensure!(is_number, "expected database numbers, such as db=1,2");
        databases.extend(String::from_utf8_lossy(number).parse::<Database>().ok());
    }
    Ok(databases.into_iter().collect())
}

/// Sorts a grant's prefixes and removes the redundant ones, so that the order of a user's rules does not affect its token.
pub(super) fn simplify(grant: &mut Grant) {
    for prefixes in [&mut grant.reads, &mut grant.writes] {
        prefixes.sort();
        prefixes.dedup_by(|later, earlier| later.starts_with(earlier));
    }

    let Grant { reads, writes, .. } = grant;
    reads.retain(|read| !writes.iter().any(|write| read.starts_with(write)));
}
