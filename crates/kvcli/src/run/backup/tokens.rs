//! Reads a store's tokens, and gives it those of a backup or of another store. A token that the store has revoked stays revoked.

use std::io::{ErrorKind, Write as _};
use std::path::Path;
use std::{fs, io};

use anyhow::anyhow;
use kvd_client::StatusCode;
use kvd_client::blocking::Client;
use kvd_files::{AtomicFile, expand};
use kvd_rest::authorization::REVOKED;
use toml::{Table, Value};

use crate::exit::{Exit, Failure};
use crate::render::Output;

/// The name of the token that a server may read from a mounted secret. Revoking it would disable that secret permanently.
const ADMIN: &str = "admin";

/// The contents of a token file.
pub(crate) struct Tokens {
    pub(crate) toml: String,
    pub(crate) by_name: Table,
}

impl Tokens {
    pub(crate) fn parse(toml: String) -> Option<Tokens> {
        match toml.parse::<Table>().ok()?.remove("token") {
            None => Some(Tokens { toml, by_name: Table::new() }),
            Some(Value::Table(by_name)) => Some(Tokens { toml, by_name }),
            Some(_) => None,
        }
    }

    fn new(by_name: Table) -> Tokens {
        let file = Table::from_iter([("token".to_owned(), Value::Table(by_name.clone()))]);
        Tokens { toml: file.to_string(), by_name }
    }

    /// Returns whether this listing of a store records the revocation of a token.
    fn records_revocation(&self, name: &str, token: &Value) -> bool {
        let hash = token.get("sha256").and_then(Value::as_str).unwrap_or_default();
        let mut revocations = self.toml.lines().filter_map(|line| line.strip_prefix(REVOKED));
        revocations.any(|revocation| match revocation.split_once(' ') {
            Some((_, hash_start)) => hash.starts_with(hash_start),
            None => revocation == name,
        })
    }

    /// Writes a token file. It never replaces a different file, which may be the one that the server uses.
    pub(crate) fn save(&self, path: &Path) -> Result<(), Failure> {
        let path = expand(path)?;
        // Passwords that were imported from Redis can be guessed from their hashes.
        let is_private = self.by_name.values().any(|token| token.get("imported").is_some());
        let write = || {
            let mut draft = if is_private { AtomicFile::with_mode(&path, 0o600)? } else { AtomicFile::new(&path)? };
            draft.write_all(self.toml.as_bytes())?;
            match draft.keep_existing() {
                Err(error) if error.kind() == ErrorKind::AlreadyExists && fs::read(&path)? == self.toml.as_bytes() => {
                    Ok(())
                }
                written => written,
            }
        };

        write().map_err(|error: io::Error| {
            Failure::new(Exit::BadFile, anyhow!("cannot create {}: {error}", path.display()))
        })
    }
}

/// Returns the tokens that the store accepts now.
pub(crate) fn current(client: &Client) -> Result<Tokens, Failure> {
    let list = client.tokens().map_err(|error| match error.status() {
        Some(StatusCode::FORBIDDEN) => Failure::from(error).hint("use an admin token, or add --no-tokens"),
        _ => Failure::from(error),
    })?;
    if !list.is_confirmed {
        let error = anyhow!("the server cannot reach a quorum, so its tokens may be out of date");
        return Err(Failure::new(Exit::NotReachable, error));
    }

    Tokens::parse(list.toml)
        .ok_or_else(|| Failure::new(Exit::Server, anyhow!("the server's list of tokens is invalid")))
}

/// The tokens that are to be copied to a store.
pub(crate) struct Transfer {
    current: Tokens,
    /// The tokens to copy, without the revoked ones.
    pub(crate) wanted: Tokens,
    /// The names of the tokens that are not copied, because the store has revoked them.
    revoked: Vec<String>,
    /// Whether `wanted` is an earlier state of the store's own tokens.
    is_own: bool,
}

impl Transfer {
    /// Compares `offered` with the store's tokens and revocations. `is_same_store` says whether they were read from this store.
    pub(crate) fn new(current: Tokens, offered: Tokens, is_same_store: bool) -> Transfer {
        // A standalone server records no revocations, but a token that it once had can only be missing on purpose.
        let is_own = is_same_store && !current.by_name.is_empty();
        let is_revoked = |(name, token): &(String, Value)| {
            current.by_name.get(name) != Some(token) && (is_own || current.records_revocation(name, token))
        };

        let (revoked, wanted): (Table, Table) = offered.by_name.into_iter().partition(is_revoked);
        let revoked = revoked.keys().cloned().collect();
        Transfer { current, wanted: Tokens::new(wanted), revoked, is_own }
    }

    /// Names the tokens that are not copied.
    pub(crate) fn warn_of_revoked(&self, output: &mut Output) -> io::Result<()> {
        if self.revoked.is_empty() {
            return Ok(());
        }
        let names = self.revoked.join(", ");
        output.warn(format_args!("these tokens are left out, because the store has revoked or changed them: {names}"))
    }

    /// Returns the changes to the store, and fails if it cannot accept them. `caller` is the name of the client's token.
    pub(crate) fn plan(&self, client: &Client, caller: Option<&str>) -> Result<Changes, Failure> {
        let current = &self.current;
        if self.is_own || current.by_name == self.wanted.by_name {
            return Ok(Changes::default());
        }

        let mut changes = Changes::between(&current.by_name, &self.wanted.by_name, caller);
        // A token that has the name of a revoked one is its replacement.
        changes.revoke.retain(|name| !self.revoked.contains(name));

        let obstacle = match client.cluster()?.member {
            _ if current.by_name.is_empty() => "this store does not require tokens",
            None => "this standalone server has other tokens in its token file",
            // This can happen only on the admin socket, where the caller has no token.
            Some(_) if changes.revoke.len() == current.by_name.len() => {
                let failure = Failure::usage("the restore would revoke all tokens of the cluster");
                return Err(failure.hint("connect with an admin token, which is then kept, or add --no-tokens"));
            }
            Some(_) => return Ok(changes),
        };
        Err(Failure::usage(format!("the backup has tokens, but {obstacle}"))
            .hint("add --tokens-file FILE to save them for the setting security.tokens, or --no-tokens to omit them"))
    }
}

/// The changes that give a cluster other tokens. A token that differs is both revoked and created.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Changes {
    pub(crate) revoke: Vec<String>,
    pub(crate) create: Table,
}

impl Changes {
    fn between(current: &Table, wanted: &Table, caller: Option<&str>) -> Changes {
        let is_kept = |name: &str| name == ADMIN || Some(name) == caller;
        // Two tokens cannot have the same secret, so a kept token also excludes a renamed copy of itself.
        let collides = |name: &str, token: &Value| {
            current.iter().any(|(kept_name, kept)| {
                is_kept(kept_name) && (kept_name == name || kept.get("sha256") == token.get("sha256"))
            })
        };

        let revoke = current.iter().filter(|(name, token)| !is_kept(name) && wanted.get(*name) != Some(token));
        let create = wanted.iter().filter(|(name, token)| !collides(name, token) && current.get(*name) != Some(token));
        Changes {
            revoke: revoke.map(|(name, _)| name.clone()).collect(),
            create: create.map(|(name, token)| (name.clone(), token.clone())).collect(),
        }
    }

    /// Revokes first, because a new token may have the name or the secret of an old one.
    pub(crate) fn apply(self, client: &Client) -> Result<(), Failure> {
        self.revoke.iter().try_for_each(|name| client.revoke_token(name))?;
        if !self.create.is_empty() {
            client.create_tokens(&Tokens::new(self.create).toml)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each word is a token's name and hash, as in `ops=1`.
    fn tokens(words: &str) -> Table {
        let pairs = words.split_whitespace().filter_map(|word| word.split_once('='));
        Tokens::parse(pairs.map(|(name, hash)| format!("[token.{name}]\nsha256 = '{hash}'\n")).collect())
            .unwrap()
            .by_name
    }

    #[test]
    fn restore_replaces_all_tokens_except_the_callers_and_admin() {
        for (current, wanted, revoke, create) in [
            ("me=1 same=2 changed=3 new=4", "same=2 changed=5 old=6", "changed new", "changed=5 old=6"),
            ("me=1 admin=2", "me=3 admin=4", "", ""),
            ("me=1", "admin=2 renamed=1", "", "admin=2"),
        ] {
            let revoke = revoke.split_whitespace().map(str::to_owned).collect();
            let changes = Changes::between(&tokens(current), &tokens(wanted), Some("me"));
            assert_eq!(changes, Changes { revoke, create: tokens(create) });
        }
    }

    #[test]
    fn revoked_tokens_are_left_out() {
        for (current, revocation, is_same_store, revoked) in [
            ("me=1", "other 9", false, ""),
            ("me=1", "app 9", false, ""),
            ("me=1", "app 2", false, "app"),
            ("me=1", "renamed 2", false, "app"),
            ("me=1", "app", false, "app"),
            ("me=1 app=9", "app 2", false, "app"),
            ("me=1 app=23", "app 2", false, ""),
            ("me=1", "other 9", true, "app"),
            ("", "other 9", true, ""),
        ] {
            let listing = format!("{}{REVOKED}{revocation}\n", Tokens::new(tokens(current)).toml);
            let offered = Tokens::new(tokens("me=1 app=23"));

            let transfer = Transfer::new(Tokens::parse(listing).unwrap(), offered, is_same_store);
            assert_eq!(transfer.revoked.join(" "), revoked, "{current}; {revocation}");
            assert_eq!(transfer.wanted.by_name.contains_key("app"), revoked.is_empty());
        }
    }
}
