//! `kvd token`: creates, imports, lists, exports and revokes tokens. A running server that uses the token file applies a
//! change before the command returns.

use std::io::Read;
use std::path::Path;
use std::process::ExitCode;
use std::time::SystemTime;

use anyhow::{Context, bail};
use kvd_config::{Config, Loaded};
use kvd_files::{expand, quoted};
use kvd_rest::body::Restrictions;
use kvd_store::tokens::copy::stale_file_warning;
use kvd_store::tokens::file::{check_name, contents, date};
use kvd_store::tokens::redis::Conversion;
use kvd_store::tokens::secret::{self, Hash, hash_secret, new_secret};
use kvd_store::tokens::{ADMIN, Token};
use kvd_types::Grant;

use super::file_access::{restrict_stdout, save_tokens};
use super::import::{ADVICE, is_outdated, leftover_warnings, new_tokens, read_users};
use super::storage::{Access, Listing, TokenStorage, Usage, update_file};
use crate::daemon::{ServerSelector, reload_running};
use crate::flags::{NewToken, TokenCommand};
use crate::settings_advice::how_to_set;
use crate::{note, print_line};

pub(crate) fn token(loaded: &Loaded, which: &ServerSelector, command: &TokenCommand) -> anyhow::Result<ExitCode> {
    let config = &loaded.config;
    // Read the users first, so that invalid input creates no directory, and slow input does not hold the lock.
    let conversion = match command {
        TokenCommand::Import { redis, widen, .. } => read_users(redis, widen)?,
        _ => Conversion::default(),
    };

    let access = match command {
        TokenCommand::List(_) => Access::List,
        TokenCommand::Export { .. } => Access::Export,
        TokenCommand::Create { .. } | TokenCommand::Import { .. } | TokenCommand::Revoke { .. } => Access::Change,
    };
    let storage = TokenStorage::find(loaded, which, access)?;
    let listing = storage.tokens()?;

    let admin_file = config.admin_token_file.as_deref();
    // A cluster lists the token from that file like any other token, and can revoke it.
    let unlisted_admin = if matches!(storage, TokenStorage::File { .. }) { admin_file } else { None };
    if let Some(file) = unlisted_admin
        && let TokenCommand::Create { new: NewToken { name, .. }, .. } | TokenCommand::Revoke { name, .. } = command
        && name == ADMIN
    {
        bail!("the secret of the token {ADMIN} is in {}: change that file to replace it", file.display());
    }

    match command {
        TokenCommand::List(_) => return list(&storage, listing, admin_file),
        TokenCommand::Export { file, .. } => {
            let file = file.as_deref().filter(|path| path.as_os_str() != "-");
            return export(&listing.confirmed()?, file, config);
        }
        TokenCommand::Import { .. } => import(&storage, listing, &conversion, config)?,
        TokenCommand::Create { new, .. } => {
            let tokens = listing.tokens;
            check_name(&new.name)?;
            if tokens.iter().any(|token| token.name == new.name) {
                bail!(
                    "a token named {} already exists; choose another name, and revoke the old token once it is \
                     unused",
                    new.name
                );
            }

            let secret = new.secret_from.as_deref().map_or_else(new_secret, read_secret)?;
            let hash = hash_secret(secret.as_bytes());
            if let Some(other) = tokens.iter().find(|token| token.hash == hash) {
                bail!("the token {} already uses this secret; each token needs its own", other.name);
            }

            let token = new.token(hash)?;
            let permissions = permissions(&token);
            let name = &new.name;
            storage.add(tokens, vec![token], config).with_context(|| {
                format!(
                    "cannot create the token {name}: if `kvd token list` shows it later, revoke it, because its \
                     secret was not shown"
                )
            })?;

            print_line(&secret)?;
            note(&format!(
                "created the token {name}, which {permissions}. Its secret was written to standard output and will not \
                 be shown again"
            ));
        }
        TokenCommand::Revoke { name, .. } => {
            let tokens = listing.tokens;
            if tokens.iter().all(|token| token.name != *name) {
                bail!("no token named {name}; see `kvd token list`");
            }
            let is_last = tokens.len() == 1 && unlisted_admin.is_none();
            if is_last && !matches!(storage, TokenStorage::File { usage: Usage::Unconfigured { .. }, .. }) {
                bail!(
                    "{name} is the only token, and revoking it would lock out all clients: create another first. To turn \
                     authentication off, set security.tokens to \"none\" and restart the server"
                );
            }
            storage.remove(tokens, name, config)?;
        }
    }

    match &storage {
        TokenStorage::File { path, usage: Usage::Unconfigured { config_file }, .. } => {
            note(&how_to_enable(path, config_file.as_deref(), which.flags_of_running(loaded)));
            Ok(ExitCode::SUCCESS)
        }
        TokenStorage::File { path, .. } => reload_server(loaded, which, command, path),
        TokenStorage::Cluster { member, path: None } => {
            note(&format!(
                "the members of the cluster of {} require a token, except any whose security.tokens is \"none\". `kvcli status` \
                 reports such a member",
                member.data_dir().display()
            ));
            Ok(ExitCode::SUCCESS)
        }
        TokenStorage::Cluster { path: Some(path), .. } => {
            // The cluster has already applied the token change, so the command succeeds even if updating the local
            // token file fails.
            note(&update_file(&storage, path, config));
            Ok(ExitCode::SUCCESS)
        }
    }
}

/// Adds the converted tokens that do not exist yet, and reports how they differ from the users of Redis.
fn import(storage: &TokenStorage, listing: Listing, conversion: &Conversion, config: &Config) -> anyhow::Result<()> {
    let existing = listing.confirmed()?;
    let has_admin_file = config.admin_token_file.is_some();
    let new_tokens = new_tokens(&conversion.tokens, &existing, has_admin_file).context("nothing was imported")?;
    let mut warnings = leftover_warnings(conversion, &existing);

    let mut lines = Vec::new();
    for token in &conversion.tokens {
        let name = &token.name;
        let outdated = existing.iter().find(|other| other.name == *name && is_outdated(other));
        lines.push(describe(outdated.unwrap_or(token)));
        if outdated.is_some() {
            warnings.push(format!(
                "warning: the token {name} keeps the permissions that kvd 0.2.0 gave it. To replace it, run `kvd token revoke \
                 {name}` and import again. The new token needs its password even with a client certificate, and {}",
                permissions(token)
            ));
        }
    }

    let new_count = new_tokens.len();
    if new_count > 0 {
        storage.add(existing, new_tokens, config).context("cannot import the tokens; the command is safe to repeat")?;
    }

    for line in &lines {
        print_line(line)?;
    }
    note(&format!("tokens imported: {new_count}; already present: {}", conversion.tokens.len() - new_count));
    for message in conversion.notes.iter().chain(&warnings) {
        note(message);
    }
    note(ADVICE);
    Ok(())
}

fn export(tokens: &[Token], file: Option<&Path>, config: &Config) -> anyhow::Result<ExitCode> {
    if tokens.is_empty() {
        bail!("there are no tokens to export; `kvd token create NAME --admin` creates one");
    }
    match file.filter(|file| file.as_os_str() != "-").map(expand).transpose()? {
        Some(file) if file.exists() && !file.is_file() => {
            bail!(
                "{} is not a regular file: specify a file, or omit --file to write to standard output",
                file.display()
            )
        }
        Some(file) => save_tokens(&std::path::absolute(file)?, tokens, config)?,
        None => {
            restrict_stdout(tokens)?;
            print_line(contents(tokens).trim_end())?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Returns instructions for enabling a token file when `security.tokens` is not set yet.
fn how_to_enable(path: &Path, config_file: Option<&Path>, server_flags: Option<String>) -> String {
    let tokens = path.display().to_string();
    match config_file {
        Some(file) => {
            let next_step = match server_flags {
                Some(flags) => format!("run `kvd reload {flags}`"),
                None => "start the server, or run `kvd reload --data-dir DIR` if it is running".to_owned(),
            };
            format!("to require tokens, {}\nThen {next_step}", how_to_set(file, "security", &[("tokens", path)]))
        }
        None => format!(
            "the tokens are in {tokens}. The server requires them once it is started with:\n  --set security.tokens={}",
            quoted(path)
        ),
    }
}

/// Reloads the running server so that it uses the updated token file.
fn reload_server(
    loaded: &Loaded,
    which: &ServerSelector,
    command: &TokenCommand,
    path: &Path,
) -> anyhow::Result<ExitCode> {
    let reloaded = reload_running(loaded, which, path);
    match reloaded.context(
        "the token file was changed, but the running server uses the old tokens until `kvd reload` \
         succeeds",
    )? {
        // A revocation must not report success while some server may still accept the token.
        Some(others) if matches!(command, TokenCommand::Revoke { .. }) => {
            bail!("the token file was changed, but {others}")
        }
        Some(others) => note(&others),
        None => {}
    }
    Ok(ExitCode::SUCCESS)
}

impl NewToken {
    fn token(&self, hash: Hash) -> anyhow::Result<Token> {
        let bytes = |prefixes: &[String]| prefixes.iter().map(|prefix| prefix.clone().into_bytes()).collect();
        let databases = (!self.db.is_empty()).then(|| self.db.iter().copied().collect());
        let grant = Grant { reads: bytes(&self.read), writes: bytes(&self.write), is_admin: self.admin, databases };
        if databases.is_some() && !grant.reads_any() {
            bail!("--db grants no permission on its own: add --read or --write");
        }

        let patterns = |patterns: &[String]| (!patterns.is_empty()).then(|| patterns.to_vec());
        let restrictions = Restrictions::new(self.no_clear, patterns(&self.publish), patterns(&self.subscribe));

        let now = SystemTime::UNIX_EPOCH.elapsed().context("the system clock is before 1970")?;
        let expires = self.ttl.map(|ttl| now.checked_add(ttl).context("--ttl is too long")).transpose()?;
        // Round down to whole seconds, the precision of the token file.
        let expires_ms = expires.map(|expires| expires.as_secs() * 1_000);
        Ok(Token::restricted(self.name.clone(), hash, grant, restrictions, expires_ms))
    }
}

fn read_secret(path: &Path) -> anyhow::Result<String> {
    let mut bytes = Vec::new();
    let read = if path.as_os_str() == "-" {
        std::io::stdin().read_to_end(&mut bytes)
    } else {
        std::fs::File::open(path).and_then(|mut file| file.read_to_end(&mut bytes))
    };
    let context = || format!("cannot read a secret from {}", path.display());
    read.with_context(context)?;

    let text = kvd_types::text::decode_utf8(&bytes).with_context(context)?;
    let text = text.trim();
    secret::check(text)?;
    Ok(text.to_owned())
}

fn list(storage: &TokenStorage, listing: Listing, admin_file: Option<&Path>) -> anyhow::Result<ExitCode> {
    let Listing { tokens, is_confirmed } = listing;
    for token in &tokens {
        print_line(&describe(token))?;
    }

    if let Some(file) = admin_file {
        note(&format!("the secret of the token {ADMIN} is in {}", file.display()));
    }
    if !is_confirmed {
        note("this member cannot reach a quorum, so the list may be out of date");
    } else if let TokenStorage::File { path, usage: Usage::StoppedMember, .. } = storage {
        note(&format!(
            "warning: this cluster member is not running, so the list comes from {}. The list may include revoked \
             tokens and omit newer ones. For the current list, run the command on a running member",
            path.display()
        ));
    } else if let TokenStorage::Cluster { path: Some(path), .. } = storage
        && admin_file.is_none()
        && let Some(warning) = stale_file_warning(path, &tokens)
    {
        note(&warning);
    }
    if tokens.iter().any(|token| token.is_imported) {
        note(
            "imported passwords can be guessed: replace each with a token from `kvd token create`, and then revoke it",
        );
    }
    let outdated: Vec<&str> = tokens.iter().filter(|token| is_outdated(token)).map(|token| &*token.name).collect();
    if !outdated.is_empty() {
        note(&format!(
            "warning: kvd 0.2.0 imported these tokens, which can permit more than their users in Redis: {}. To review them, \
             run `kvd token import` again",
            outdated.join(", ")
        ));
    }
    if tokens.is_empty() && admin_file.is_none() {
        note("there are no tokens; create one with `kvd token create NAME --admin`");
    }
    Ok(ExitCode::SUCCESS)
}

/// Formats a token's name, permissions, expiry and origin as one line.
fn describe(token: &Token) -> String {
    let origin = if token.is_imported { "; imported from Redis" } else { "" };
    format!("{}  {}{origin}", token.name, permissions(token))
}

/// Describes what a token may do, in which databases, and until when.
fn permissions(token: &Token) -> String {
    let Token { grant, restrictions, expires_ms, .. } = token;
    let keys = |prefixes: &[Vec<u8>]| {
        let names: Vec<_> = prefixes.iter().map(|prefix| format!("\"{}\"", prefix.escape_ascii())).collect();
        if prefixes.iter().any(Vec::is_empty) {
            "every key".to_owned()
        } else {
            format!("keys that begin with {}", names.join(" or "))
        }
    };

    let rights = match grant {
        Grant { is_admin: true, .. } => "may do everything".to_owned(),
        grant if !grant.reads_any() => "may read the server's metrics".to_owned(),
        Grant { reads, writes, .. } => {
            let rights = [("may read", reads), ("may write", writes)].into_iter().filter(|(_, keys)| !keys.is_empty());
            rights.map(|(right, prefixes)| format!("{right} {}", keys(prefixes))).collect::<Vec<_>>().join("; ")
        }
    };

    let databases = grant.databases.map_or(String::new(), |databases| {
        let numbers: Vec<String> = databases.iter().map(|database| database.to_string()).collect();
        format!("; only in database {}", numbers.join(" or "))
    });

    let clearing = if restrictions.no_clear { "; may not clear a database or delete by prefix" } else { "" };
    let channels = |verb: &str, patterns: &Option<Vec<String>>| {
        let names: Vec<_> =
            patterns.iter().flatten().map(|pattern| format!("\"{}\"", pattern.escape_debug())).collect();
        if names.is_empty() { String::new() } else { format!("; may {verb} to {}", names.join(" or ")) }
    };
    let publishing = channels("publish", &restrictions.publish);
    let subscribing = channels("subscribe", &restrictions.subscribe);

    let now_ms = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64;
    let end = match (expires_ms, token.left_ms(now_ms)) {
        (Some(expires_ms), Some(0)) => format!("; expired {}", date(*expires_ms)),
        (Some(expires_ms), _) => format!("; until {}", date(*expires_ms)),
        (None, _) => String::new(),
    };
    format!("{rights}{databases}{clearing}{publishing}{subscribing}{end}")
}
