//! Applies Redis's ACL rules on keys, channels and databases, and finds the nearest grant.

use anyhow::{Context as _, bail, ensure};
use kvd_types::{Database, Databases, Grant};

use super::commands::Commands;

/// The permissions of a Redis user, or of one of its selectors.
#[derive(Default)]
pub(super) struct Permissions {
    patterns: Vec<KeyPattern>,
    /// The glob patterns of the permitted channels, or `None` if no rule is about channels.
    channels: Option<Vec<Vec<u8>>>,
    pub(super) commands: Commands,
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

impl Permissions {
    /// Applies one rule. An error does not quote the rule, which may be a mistyped password.
    pub(super) fn apply(&mut self, rule: &[u8]) -> anyhow::Result<()> {
        match &rule.to_ascii_lowercase()[..] {
            b"allkeys" | b"~*" => self.patterns = vec![KeyPattern::parse(b"~*")?],
            b"resetkeys" => self.patterns.clear(),
            [b'~' | b'%', ..] => self.patterns.push(KeyPattern::parse(rule)?),

            b"allcommands" | b"+@all" => self.commands = Commands::all(),
            b"nocommands" | b"-@all" => self.commands = Commands::default(),
            [b'+', name @ ..] => self.commands.allow(name),
            [b'-', name @ ..] => self.commands.deny(name, &format!("-{}", name.escape_ascii())),

            b"alldbs" => self.databases = None,
            b"resetdbs" => self.databases = Some(Databases::from_iter([])),
            [b'd', b'b', b'=', numbers @ ..] => self.databases = Some(parse_databases(numbers)?),

            b"allchannels" | b"&*" => self.channels = Some(vec![b"*".to_vec()]),
            b"resetchannels" => self.channels = Some(Vec::new()),
            [b'&', ..] => self.channels.get_or_insert_default().push(rule[1..].to_vec()),
            _ => bail!("expected an ACL rule, such as on, >PASSWORD, ~PREFIX* or +@read"),
        }
        Ok(())
    }

    /// Permits all channels, unless a rule is about channels.
    pub(super) fn default_to_all_channels(&mut self) {
        self.channels.get_or_insert_with(|| vec![b"*".to_vec()]);
    }

    /// Returns the narrowest grant that covers all permitted reads and writes of keys. `selects` says whether the user may
    /// run SELECT, without which a connection stays in database 0.
    pub(super) fn nearest_grant(&self, selects: bool) -> Grant {
        // Such a user can lift its own restrictions on channels with ACL SETUSER, so they do not count.
        let has_all_keys = self.patterns.iter().any(KeyPattern::permits_everything);
        if has_all_keys && self.commands.is_all && self.databases.is_none() {
            return Grant::all();
        }

        let databases = match self.databases {
            databases if selects => databases,
            Some(databases) if !databases.contains(Database::ZERO) => return Grant::default(),
            _ => Some(Database::ZERO.into()),
        };

        let mut grant = Grant::default();
        for pattern in &self.patterns {
            if pattern.writes && self.commands.writes {
                grant.writes.push(pattern.prefix.clone());
            } else if pattern.reads && self.commands.reads {
                grant.reads.push(pattern.prefix.clone());
            }
        }

        let has_database = databases.is_none_or(|databases| databases.iter().next().is_some());
        if has_database && grant.reads_any() { Grant { databases, ..grant } } else { Grant::default() }
    }

    /// Returns the patterns of the permitted channels that a token can store.
    pub(super) fn channels(&self) -> impl Iterator<Item = String> {
        self.channels.iter().flatten().filter_map(|pattern| String::from_utf8(pattern.clone()).ok())
    }

    /// Returns the ways in which a token that is not an admin may surprise, although it gives no further access.
    pub(super) fn remarks(&self) -> Vec<String> {
        let mut remarks = Vec::new();
        if let Some(commands) = self.commands.tolerated {
            remarks.push(format!("the token may still run {commands}"));
        }
        for command in self.commands.tolerated_writes.iter().filter(|_| self.commands.writes) {
            remarks.push(format!("the token may still run {command}"));
        }

        if self.channels.is_none() && (self.commands.publishes() || self.commands.subscribes()) {
            remarks
                .push("no rule permits a channel, so the token has none, as in Redis 7; `&*` permits all".to_owned());
        }
        if self.channels.iter().flatten().any(|pattern| str::from_utf8(pattern).is_err()) {
            remarks.push("skipped the channel patterns that are not valid UTF-8".to_owned());
        }
        remarks
    }

    /// Returns the rules that the nearest grant does not enforce.
    pub(super) fn unsupported_rules(&self) -> Vec<String> {
        // A token can read every key that it can write.
        let patterns = self.patterns.iter().filter(|pattern| !pattern.is_prefix || !pattern.reads);
        let mut rules: Vec<String> = patterns.map(|pattern| pattern.rule.clone()).collect();

        rules.extend(self.commands.unsupported_rules());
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
