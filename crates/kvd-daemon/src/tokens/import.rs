//! `kvd token import`: turns the passwords and users of Redis into tokens.

use std::collections::HashMap;
use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use anyhow::{Context, bail, ensure};
use kvd_files::expand;
use kvd_store::tokens::file::to_text;
use kvd_store::tokens::redis::{Conversion, convert};
use kvd_store::tokens::{ADMIN, Token};
use kvd_types::Grant;

/// The size limit of the input. The annotated redis.conf has about 100 KiB.
const FILE_BYTES_MAX: u64 = 4 << 20;

/// The differences from Redis that apply to every import.
pub(super) const ADVICE: &str = "\
Whatever its user's rules, every token may read the statistics of all databases, and use transactions, scripts and the REST \
API on its keys, which includes watching them and reading their history.
While tokens are required, clients without a password are rejected, even on this machine.
Passwords can be guessed. After the switch, replace each with a token from `kvd token create`, and revoke the imported token";

/// Reads and converts the users in a file, or on standard input if the path is `-`.
pub(super) fn read_users(path: &Path, widened: &[String]) -> anyhow::Result<Conversion> {
    let is_stdin = path.as_os_str() == "-";
    let read = || {
        let input: Box<dyn Read> = if is_stdin { Box::new(io::stdin()) } else { Box::new(File::open(expand(path)?)?) };
        let mut bytes = Vec::new();
        input.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes)?;
        ensure!(
            bytes.len() as u64 <= FILE_BYTES_MAX,
            "expected redis.conf, an ACL file or the output of ACL LIST, of at most {} MiB",
            FILE_BYTES_MAX >> 20
        );

        convert(&bytes, widened)
    };

    let source = if is_stdin { "standard input".to_owned() } else { path.display().to_string() };
    read().with_context(|| format!("nothing was imported from {source}"))
}

/// Returns the imported tokens that do not exist yet. Fails if any has the name or the secret of a different token.
/// `has_admin_file` is true if `security.admin_token_file` reserves the name `admin`.
pub(super) fn new_tokens(imported: &[Token], existing: &[Token], has_admin_file: bool) -> anyhow::Result<Vec<Token>> {
    let by_name: HashMap<_, _> = existing.iter().map(|token| (&token.name, token)).collect();
    let by_hash: HashMap<_, _> = existing.iter().map(|token| (&token.hash, token)).collect();

    let mut new_tokens = Vec::new();
    for token in imported {
        let name = &token.name;
        ensure!(
            !(has_admin_file && name == ADMIN),
            "security.admin_token_file defines the token {ADMIN}; rename the user {ADMIN} in the file and in its clients"
        );

        match (by_name.get(name), by_hash.get(&token.hash)) {
            (None, None) => new_tokens.push(token.clone()),
            (Some(other), _) if is_same(other, token) || is_outdated_import_of(other, token) => {}
            (Some(_), _) => bail!(
                "a token named {name} already exists, with another secret or other permissions; run `kvd token revoke \
                 {name}` first, or remove the user from the file"
            ),
            (None, Some(other)) => bail!(
                "the token {} already uses the password of {name}; revoke that token first, or remove the user from the file",
                other.name
            ),
        }
    }
    Ok(new_tokens)
}

/// Compares two tokens as the token file stores them. That file moves prefixes that are not UTF-8 to the end.
fn is_same(left: &Token, right: &Token) -> bool {
    to_text([left]) == to_text([right])
}

/// Returns whether version 0.2.0 imported a token. That version ignored the rules on channels, SELECT and clearing.
pub(super) fn is_outdated(token: &Token) -> bool {
    token.is_imported && !token.needs_password
}

/// Returns whether `existing` is the token that version 0.2.0 imported for the same user as `token`.
fn is_outdated_import_of(existing: &Token, token: &Token) -> bool {
    let prefixes_of = |Token { name, hash, grant, .. }: &Token| {
        let writes = if grant.is_admin { vec![Vec::new()] } else { grant.writes.clone() };
        Token::new(name.clone(), *hash, Grant { reads: grant.reads.clone(), writes, ..Grant::default() }, None)
    };
    // A user who cannot reach database 0 now gets no prefixes, so only the password shows that it is the same user.
    let Grant { reads, writes, is_admin, .. } = &token.grant;
    let has_lost_prefixes = reads.is_empty() && writes.is_empty() && !is_admin && existing.hash == token.hash;

    is_outdated(existing) && (has_lost_prefixes || is_same(&prefixes_of(existing), &prefixes_of(token)))
}

/// Returns a warning for each existing token that was imported for a user who can no longer log in to Redis.
pub(super) fn leftover_warnings(conversion: &Conversion, existing: &[Token]) -> Vec<String> {
    let leftovers = existing.iter().filter(|token| token.is_imported && conversion.disabled.contains(&token.name));
    leftovers
        .map(|Token { name, .. }| {
            format!(
                "warning: the token {name} from an earlier import still works; remove it with `kvd token revoke {name}`"
            )
        })
        .collect()
}
