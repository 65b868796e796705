//! Applies the rules of a Redis user in order, as ACL SETUSER does.

use std::collections::BTreeSet;

use anyhow::{Context as _, ensure};
use kvd_rest::body::Restrictions;
use kvd_types::Grant;

use super::lines::literal_words;
use super::permissions::Permissions;
use crate::auth::tokens::file::hash_of;
use crate::auth::tokens::secret::{Hash, hash_secret};

/// The state of a user after its rules have been applied.
#[derive(Default)]
pub(super) struct User {
    is_on: bool,
    /// Whether the rule `nopass` is in effect.
    pub(super) accepts_any_password: bool,
    pub(super) passwords: BTreeSet<Hash>,
    permissions: Permissions,
    /// Further sets of permissions, each with its text.
    selectors: Vec<(String, Permissions)>,
}

impl User {
    pub(super) fn parse(rules: &[Vec<u8>]) -> anyhow::Result<User> {
        let mut user = User::default();
        let mut rules = (1..).zip(rules);
        while let Some((position, rule)) = rules.next() {
            // A selector can span several words.
            let mut rule = rule.clone();
            while rule.starts_with(b"(") && !rule.ends_with(b")") {
                let (_, word) = rules.next().context("a selector lacks its closing parenthesis")?;
                rule.push(b' ');
                rule.extend(word);
            }

            user.apply(&rule).with_context(|| format!("rule {position}"))?;
        }
        Ok(user)
    }

    fn apply(&mut self, rule: &[u8]) -> anyhow::Result<()> {
        match (rule, &rule.to_ascii_lowercase()[..]) {
            ([b'>', password @ ..], _) => self.add_password(hash_secret(password)),
            ([b'#', hex @ ..], _) => self.add_password(parse_hash(hex)?),
            ([b'<', password @ ..], _) => self.remove_password(&hash_secret(password))?,
            ([b'!', hex @ ..], _) => self.remove_password(&parse_hash(hex)?)?,
            ([b'(', selector @ .., b')'], _) => {
                let mut permissions = Permissions::default();
                for rule in literal_words(selector) {
                    permissions.apply(&rule)?;
                }
                self.selectors.push((rule.escape_ascii().to_string(), permissions));
            }
            (_, b"on") => self.is_on = true,
            (_, b"off") => self.is_on = false,
            (_, keyword @ (b"nopass" | b"resetpass")) => {
                self.accepts_any_password = keyword == b"nopass";
                self.passwords.clear();
            }
            (_, b"reset") => *self = User::default(),
            (_, b"clearselectors") => self.selectors.clear(),
            (_, b"sanitize-payload" | b"skip-sanitize-payload") => {}
            _ => self.permissions.apply(rule)?,
        }
        Ok(())
    }

    fn add_password(&mut self, hash: Hash) {
        self.accepts_any_password = false;
        self.passwords.insert(hash);
    }

    fn remove_password(&mut self, hash: &Hash) -> anyhow::Result<()> {
        ensure!(self.passwords.remove(hash), "it removes a password that the user does not have");
        Ok(())
    }

    pub(super) fn can_log_in(&self) -> bool {
        self.is_on && (self.accepts_any_password || !self.passwords.is_empty())
    }

    fn permission_sets(&self) -> impl Iterator<Item = &Permissions> {
        self.selectors.iter().map(|(_, permissions)| permissions).chain([&self.permissions])
    }

    fn permission_sets_mut(&mut self) -> impl Iterator<Item = &mut Permissions> {
        self.selectors.iter_mut().map(|(_, permissions)| permissions).chain([&mut self.permissions])
    }

    /// Applies `acl-pubsub-default allchannels`.
    pub(super) fn default_to_all_channels(&mut self) {
        for permissions in self.permission_sets_mut() {
            permissions.default_to_all_channels();
        }
    }

    /// Excludes a command that `rename-command` hides. The name is in lower case.
    pub(super) fn hide(&mut self, command: &[u8]) {
        for permissions in self.permission_sets_mut() {
            permissions.commands.deny(command, &rename_rule(command));
        }
    }

    /// Returns whether the user may run SELECT.
    fn selects(&self) -> bool {
        self.permission_sets().any(|permissions| permissions.commands.selects())
    }

    /// Returns the narrowest grant that covers the user's access to keys, and the rules that its token does not enforce.
    pub(super) fn nearest_grant(&self) -> (Grant, Vec<String>) {
        let selects = self.selects();
        let mut grant = self.permissions.nearest_grant(selects);
        let mut unsupported = self.permissions.unsupported_rules();

        for (text, permissions) in &self.selectors {
            unsupported.push(text.clone());
            grant = union(grant, permissions.nearest_grant(selects));
        }
        (grant, unsupported)
    }

    /// Returns the restrictions that belong to the user's grant.
    pub(super) fn restrictions(&self, grant: &Grant) -> Restrictions {
        if grant.is_admin {
            return Restrictions::default();
        }

        let mut clears = false;
        let mut publish = BTreeSet::new();
        let mut subscribe = BTreeSet::new();
        for permissions in self.permission_sets() {
            clears |= permissions.commands.clears();
            if permissions.commands.publishes() {
                publish.extend(permissions.channels());
            }
            if permissions.commands.subscribes() {
                subscribe.extend(permissions.channels());
            }
        }

        let no_clear = grant.writes_any() && !clears;
        Restrictions::new(no_clear, Some(Vec::from_iter(publish)), Some(Vec::from_iter(subscribe)))
    }

    /// Returns the ways in which the user's grant may surprise, although it gives no further access.
    pub(super) fn remarks(&self, grant: &Grant) -> Vec<String> {
        let mut remarks = if grant.is_admin { Vec::new() } else { self.permissions.remarks() };
        if !grant.is_admin && grant.reads_any() && !self.selects() {
            remarks.push("SELECT is not permitted, so the token has only database 0; `+select` permits all".to_owned());
        }
        remarks
    }
}

/// Returns the directive that hides a command, for display. It omits the command's new name, which is a secret.
pub(super) fn rename_rule(command: &[u8]) -> String {
    format!("rename-command {}", command.to_ascii_uppercase().escape_ascii())
}

fn parse_hash(hex: &[u8]) -> anyhow::Result<Hash> {
    let hash = str::from_utf8(hex).ok().and_then(hash_of);
    hash.context("expected a password's SHA-256 hash, as 64 hexadecimal digits")
}

/// Returns a grant that permits everything that either grant permits.
fn union(left: Grant, right: Grant) -> Grant {
    if left.is_admin || !right.reads_any() {
        return left;
    }
    if right.is_admin || !left.reads_any() {
        return right;
    }

    let databases = left.databases.zip(right.databases).map(|(left, right)| left.iter().chain(right.iter()).collect());
    let reads = [left.reads, right.reads].concat();
    let writes = [left.writes, right.writes].concat();
    Grant { reads, writes, is_admin: false, databases }
}
