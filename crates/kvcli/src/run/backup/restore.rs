//! Restores a backup. All checks, including the verification of the backup, come before the first change to the store.

use std::collections::BTreeSet;
use std::hash::{BuildHasher as _, RandomState};
use std::io::{self, Cursor, Read, Write as _};
use std::sync::mpsc::{Receiver, sync_channel};
use std::time::Duration;

use anyhow::anyhow;
use kvd_backup::{Manifest, MemoryEstimate, Repository};
use kvd_client::blocking::Client;
use kvd_client::{AccessMode, Format, Import, Key, ListOptions, Set, Ttl};
use kvd_rest::copies::{RESTORE_KEY, RESTORE_WRITER_PREFIX};
use kvd_types::Databases;

use super::catalog::{self, CHOOSE};
use super::tokens::{self, Changes, Tokens, Transfer};
use super::{advised, capacity, report};
use crate::exit::{Exit, Failure};
use crate::flags::RestoreBackup;
use crate::render::Output;
use crate::run::access::describe;
use crate::run::libraries::count_of_libraries;
use crate::run::write::confirmed;
use crate::run::{count_of_keys, upload};

const REOPEN: &str = "to accept writes without a complete restore, run `kvcli access read-write`";

pub(super) fn restore(
    repository: &Repository,
    client: &Client,
    output: &mut Output,
    arguments: &RestoreBackup,
) -> Result<(), Failure> {
    let manifest = select(repository, output, arguments)?;
    let prepared = prepare(repository, client, output, arguments, &manifest);
    let Some(tokens) = prepared.map_err(|failure| advised(failure, "the store was not changed"))? else {
        return Ok(output.note("nothing was restored")?);
    };

    let was_open = !access_mode(client)?.is_read_only;
    let writer = close(repository, client, output, &manifest, arguments.replace)?;
    let mut advice = format!(
        "the store is only partly restored: fix the cause, and repeat the command with --replace --id {}",
        manifest.id
    );
    if writer.is_some() {
        advice = format!("{advice}; the store stays read-only; {REOPEN}");
    }

    // The libraries come first, because the server loads all of them or none.
    if let Err(error) = load_libraries(writer.as_ref().unwrap_or(client), &manifest, arguments.replace) {
        if !error.status().is_some_and(|status| status.is_client_error()) {
            return Err(advised(error, &advice));
        }
        if was_open && writer.is_some() {
            client.set_access(&AccessMode::read_write()).map_err(|error| advised(error, REOPEN))?;
        }
        let failure = Failure::from(error).at("the backup's function libraries");
        return Err(advised(failure, "the store was not changed"));
    }

    let prepared = match &writer {
        Some(writer) => clear(writer, arguments.replace),
        None => mark_and_clear(client, &manifest, arguments.replace),
    };
    prepared
        .and_then(|()| load(repository, writer.as_ref().unwrap_or(client), output, &manifest))
        .and_then(|()| Ok(writer.as_ref().unwrap_or(client).delete(RESTORE_KEY).map(drop)?))
        .and_then(|()| tokens.apply(client))
        .and_then(|()| writer.map_or(Ok(()), |_| Ok(client.set_access(&AccessMode::read_write())?)))
        .map_err(|failure| advised(failure, &advice))?;

    // Standard output must remain a valid token file.
    if arguments.tokens_file.as_ref().is_some_and(|path| path.as_os_str() == "-") {
        return Ok(output.note(format_args!("restored backup {}", manifest.id))?);
    }
    report(output, "restored", &manifest)
}

/// Returns the store's access mode. Fails if the store is read-only for another reason than a restore.
pub(super) fn access_mode(client: &Client) -> Result<AccessMode, Failure> {
    let mode = client.access()?;
    let is_restoring = mode.writer.as_ref().is_some_and(|name| name.starts_with(RESTORE_WRITER_PREFIX));
    if mode.is_read_only && !is_restoring {
        return Err(Failure::new(Exit::Conflict, anyhow!("the store is {}", describe(&mode)))
            .hint("if that no longer applies, run `kvcli access read-write`, and repeat the command"));
    }
    Ok(mode)
}

/// Makes the store read-only, which also stops its schedule from pruning. Then checks once more that the backup exists, and
/// that the store is empty unless `replace` is set. Returns the client that may still write, or `None` if the store has to stay
/// open to all clients.
fn close(
    repository: &Repository,
    client: &Client,
    output: &mut Output,
    manifest: &Manifest,
    replace: bool,
) -> Result<Option<Client>, Failure> {
    let unchanged = |failure: Failure| advised(failure, "the store was not changed");
    let check_again = || {
        catalog::named(repository, &manifest.id)?;
        if replace { Ok(()) } else { require_empty(client) }
    };

    let previous_mode = access_mode(client).map_err(unchanged)?;
    if !client.whoami()?.admin {
        output.warn(
            "other clients can write to the store during the restore, \
             because only an admin token can make it read-only",
        )?;
        return check_again().map(|()| None).map_err(unchanged);
    }

    // The name is unique, so that a delayed request of an earlier restore is refused.
    let name = format!("{RESTORE_WRITER_PREFIX}{:016x}", RandomState::new().hash_one(std::process::id()));
    let mode = AccessMode::read_only(format!("the restore of backup {} is running or has failed", manifest.id))
        .with_writer(&name);
    client.set_access(&mode).map_err(|error| advised(error, &format!("no key was changed; {REOPEN}")))?;

    if let Err(failure) = check_again() {
        client.set_access(&previous_mode).map_err(|error| advised(error, &format!("no key was changed; {REOPEN}")))?;
        return Err(unchanged(failure));
    }
    Ok(Some(client.as_writer(name)))
}

pub(super) fn select(
    repository: &Repository,
    output: &mut Output,
    arguments: &RestoreBackup,
) -> Result<Manifest, Failure> {
    if let Some(id) = &arguments.id {
        return catalog::named(repository, id);
    }
    let entries = repository.list()?;
    match entries.iter().filter_map(catalog::store_of).collect::<BTreeSet<_>>().len() {
        0 | 1 => catalog::newest(entries, output),
        // The newest backup may be of the empty store that replaced the lost one.
        stores => Err(Failure::usage(format!("this location has backups of {stores} different stores")).hint(CHOOSE)),
    }
}

/// Checks the backup and the store. Returns the changes to the tokens, or `None` if the user cancels the restore.
fn prepare(
    repository: &Repository,
    client: &Client,
    output: &mut Output,
    arguments: &RestoreBackup,
    manifest: &Manifest,
) -> Result<Option<Changes>, Failure> {
    let caller = client.whoami()?;
    if !caller.admin && (caller.databases.is_some() || !caller.write.contains(&String::new())) {
        return Err(Failure::new(Exit::NotAuthorised, anyhow!("a restore needs a token that may write all keys")));
    }
    require_clearing(client, arguments)?;

    let transfer = if arguments.no_tokens { None } else { token_transfer(client, manifest)? };
    let changes = match (&transfer, &arguments.tokens_file) {
        (Some(transfer), None) => transfer.plan(client, caller.name.as_deref())?,
        (None, Some(_)) => return Err(Failure::usage("the backup has no tokens").hint("omit --tokens-file")),
        _ => Changes::default(),
    };

    access_mode(client)?;
    if !arguments.replace {
        require_empty(client)?;
    }

    let libraries = &manifest.origin.libraries;
    let current_libraries = client.libraries()?;

    let limits = client.info()?.limits;
    if let Some(policy @ ("evict" | "volatile")) = limits.memory_policy.as_deref() {
        output.warn(format_args!(
            "memory.policy is {policy}, so the store loses keys if the backup does not fit into memory.max"
        ))?;
    }
    if let Some(transfer) = &transfer {
        transfer.warn_of_revoked(output)?;
    }
    if !changes.create.is_empty() {
        let names: Vec<&str> = changes.create.keys().map(String::as_str).collect();
        output.warn(format_args!("these tokens become valid: {}", names.join(", ")))?;
    }

    let limit_bytes = if arguments.no_memory_check { None } else { limits.memory_bytes_max };
    let mut estimate = MemoryEstimate::default();
    catalog::check(repository, output, manifest, limit_bytes.and(Some(&mut estimate)))?;
    if let Some(limit_bytes) = limit_bytes {
        capacity::require_fit(client, &estimate, limit_bytes)?;
    }

    let mut losses = Vec::new();
    if arguments.replace {
        output.note(compare(manifest, client.stats()?.keys))?;
        losses.push("every key in all databases".to_owned());
        let lost = current_libraries.sources.difference(&libraries.sources).count();
        losses.extend((lost > 0).then(|| count_of_libraries(lost)));
    }
    losses.extend((!changes.revoke.is_empty()).then(|| format!("the current tokens {}", changes.revoke.join(", "))));
    if !losses.is_empty() && !confirmed(output, &losses.join(" and "))? {
        return Ok(None);
    }

    if let Some((Transfer { wanted: tokens, .. }, path)) = transfer.zip(arguments.tokens_file.as_ref()) {
        if path.as_os_str() == "-" {
            output.out.write_all(tokens.toml.as_bytes())?;
            output.out.flush()?;
            return Ok(Some(changes));
        }

        tokens.save(path)?;
        let advice = "name that file in the server's setting security.tokens, and restart the server";
        output.note(format_args!("saved the tokens in {}; to use them, {advice}", path.display()))?;
    }
    Ok(Some(changes))
}

/// Compares the backup's tokens with those of the store. Returns `None` if the backup has no tokens.
fn token_transfer(client: &Client, manifest: &Manifest) -> Result<Option<Transfer>, Failure> {
    let Some(toml) = manifest.origin.tokens.clone() else { return Ok(None) };
    let invalid = || Failure::new(Exit::BadFile, anyhow!("the tokens in backup {} are invalid", manifest.id));
    let saved = Tokens::parse(toml).ok_or_else(invalid)?;

    let is_same_store = client.info()?.epoch == manifest.origin.store;
    Ok(Some(Transfer::new(tokens::current(client)?, saved, is_same_store)))
}

/// Fails if the restore would delete keys with a token that may not.
pub(super) fn require_clearing(client: &Client, arguments: &RestoreBackup) -> Result<(), Failure> {
    if arguments.replace && client.whoami()?.no_clear {
        let error = anyhow!("--replace needs a token that may clear a database and delete by prefix");
        return Err(Failure::new(Exit::NotAuthorised, error).hint("use a token that may clear a database"));
    }
    Ok(())
}

/// Returns a backup's age, to the minute once it is older than one.
pub(super) fn age(manifest: &Manifest) -> humantime::FormattedDuration {
    let age_s = manifest.id.time().elapsed().unwrap_or_default().as_secs();
    humantime::format_duration(Duration::from_secs(if age_s < 60 { age_s } else { age_s / 60 * 60 }))
}

/// Describes a backup beside the store that it replaces.
fn compare(manifest: &Manifest, store_keys: u64) -> String {
    let age = age(manifest);
    let backup_keys = count_of_keys(manifest.keys as usize);
    let store_keys = count_of_keys(store_keys as usize);

    format!("backup {} is {age} old and has {backup_keys}; the store has {store_keys}", manifest.id)
}

fn databases(client: &Client) -> impl Iterator<Item = (u8, Client)> {
    let numbers = Databases::ALL.iter().map(|database| database.number());
    numbers.map(|number| (number, client.database(number).expect("the database number is valid")))
}

/// Returns the number of the first database that has keys, other than `skipped`.
fn first_with_keys(client: &Client, skipped: Option<u8>) -> Result<Option<u8>, Failure> {
    for (number, database) in databases(client).filter(|(number, _)| Some(*number) != skipped) {
        for page in database.pages(ListOptions::default()) {
            if !page?.items.is_empty() {
                return Ok(Some(number));
            }
        }
    }
    Ok(None)
}

fn require_empty(client: &Client) -> Result<(), Failure> {
    let Some(number) = first_with_keys(client, None)? else { return Ok(()) };
    let error = anyhow!("the store is not empty: database {number} has keys");
    Err(Failure::new(Exit::Conflict, error).hint("add --replace to delete all keys first"))
}

/// Fails if `--replace` would delete keys outside the database that a variable or the profile selects.
pub(super) fn require_no_other_keys(client: &Client, selected: u8) -> Result<(), Failure> {
    let Some(number) = first_with_keys(client, Some(selected))? else { return Ok(()) };
    let error =
        format!("--replace would delete the keys of database {number}, although database {selected} is selected");
    Err(Failure::usage(error)
        .hint("add --db all to replace all databases, or --prefix PREFIX to replace keys in the selected one"))
}

/// Deletes all keys if `replace` is set.
fn clear(client: &Client, replace: bool) -> Result<(), Failure> {
    if replace {
        databases(client).try_for_each(|(_, database)| database.delete_all().map(drop))?;
    }
    Ok(())
}

/// Like [`clear`], for a store that stays writable. Sets [`RESTORE_KEY`], which pauses the store's scheduled backups
/// while the restore is incomplete.
fn mark_and_clear(client: &Client, manifest: &Manifest, replace: bool) -> Result<(), Failure> {
    // Database 0 is cleared first, because that deletes the mark.
    if replace {
        client.delete_all()?;
    }
    let key = Key::new(RESTORE_KEY.as_bytes()).expect("the key is short");
    client.set_with(Set { ttl: Ttl::None, ..Set::new(key, manifest.id.to_string()) })?;

    if replace {
        for (_, database) in databases(client).skip(1) {
            database.delete_all()?;
        }
    }
    Ok(())
}

/// Loads the backup's function libraries. The store keeps those with other names, unless `replace` is set.
fn load_libraries(client: &Client, manifest: &Manifest, replace: bool) -> Result<(), kvd_client::Error> {
    let libraries = &manifest.origin.libraries;
    if replace && client.libraries()? != *libraries {
        client.set_libraries(libraries)?;
    } else if !replace && !libraries.is_empty() {
        client.add_libraries(libraries)?;
    }
    Ok(())
}

/// Imports the backup's keys.
fn load(repository: &Repository, client: &Client, output: &Output, manifest: &Manifest) -> Result<(), Failure> {
    let evicted_before = client.stats()?.evicted;
    let progress = catalog::progress(output, "restoring", manifest);

    let (sender, receiver) = sync_channel(1);
    let fetch_progress = progress.clone();
    let repository = repository.clone();
    let manifest = manifest.clone();
    // The thread is not joined, because after an error the connection can keep the receiver alive.
    std::thread::spawn(move || {
        for (contents, part) in repository.parts(&manifest).zip(&manifest.parts) {
            let Ok(()) = sender.send(contents) else { break };
            fetch_progress.inc(part.bytes);
        }
    });

    let import = Import { format: Format::Cbor, ..Import::default() };
    let parts = Parts { parts: receiver, current: Cursor::default() };
    let imported = upload::import(&client.all_databases(), import, parts);
    progress.finish_and_clear();
    imported.map_err(|failed| super::memory_full(&failed.error).unwrap_or_else(|| failed.into()))?;

    match client.stats()?.evicted.saturating_sub(evicted_before) {
        0 => Ok(()),
        keys => {
            Err(Failure::new(Exit::Limit, anyhow!("the store evicted {keys} keys to free memory"))
                .hint("raise memory.max"))
        }
    }
}

/// Reads the parts that another thread fetches and decompresses.
struct Parts {
    parts: Receiver<Result<Vec<u8>, kvd_backup::Error>>,
    current: Cursor<Vec<u8>>,
}

impl Read for Parts {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.current.position() == self.current.get_ref().len() as u64 {
            let Ok(part) = self.parts.recv() else { return Ok(0) };
            self.current = Cursor::new(part.map_err(io::Error::other)?);
        }
        self.current.read(buffer)
    }
}
