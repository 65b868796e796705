//! Restores the keys with one prefix, while the store keeps serving its other keys. So the restore changes neither the access
//! mode nor the tokens.
//!
//! From before its first change until it has succeeded, the restore marks the store with [`RESTORE_KEY`], which pauses backups
//! and pruning. The mark names the prefix, so that only a repetition of the same restore can remove it.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, BufWriter, Seek as _, Write as _};

use anyhow::anyhow;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use kvd_backup::{Manifest, MemoryEstimate, Record, Repository};
use kvd_client::blocking::Client;
use kvd_client::{Condition, Format, Import, ImportAnswer, ImportMode, Key, ListOptions, Revision, Set, Ttl};
use kvd_rest::copies::RESTORE_KEY;
use kvd_rest::database::Selection;
use kvd_rest::export::{Export, ExportEncoder};
use kvd_rest::import;
use kvd_types::{Database, Databases};
use serde::Serialize;

use super::restore::{access_mode, age, require_clearing, select};
use super::{advised, capacity, catalog};
use crate::escape::escape;
use crate::exit::{Exit, Failure};
use crate::flags::RestoreBackup;
use crate::input;
use crate::render::{self, BackupRow, Output};
use crate::run::access::describe;
use crate::run::count_of_keys;
use crate::run::selection::pattern_advice;
use crate::run::write::confirmed;

/// The keys that a restore may change.
struct Scope {
    prefix: Vec<u8>,
    selection: Selection,
}

/// The keys of a backup that are in the scope.
struct Extract {
    /// An export of the keys.
    file: File,
    keys: u64,
    estimate: MemoryEstimate,
    /// The number of keys that have the prefix, but are in databases that are not selected.
    keys_elsewhere: u64,
}

/// The JSON output.
#[derive(Serialize)]
struct Restored<'a> {
    #[serde(flatten)]
    backup: BackupRow<'a>,
    restored_keys: u64,
}

impl Scope {
    fn databases(&self) -> Databases {
        self.selection.one().map_or(Databases::ALL, Databases::from)
    }

    fn clients(&self, client: &Client) -> impl Iterator<Item = Client> {
        self.databases().iter().map(|database| client.database(database.number()).expect("the database exists"))
    }

    /// Describes the scope. This is also the value of the mark.
    fn name(&self) -> String {
        let place = self.selection.one().map_or("all databases".to_owned(), |database| format!("database {database}"));
        format!("the prefix `{}` in {place}", escape(&self.prefix))
    }

    /// Describes `count` keys in the scope.
    fn describe(&self, count: u64) -> String {
        format!("{} with {}", count_of_keys(count as usize), self.name())
    }

    fn includes_mark(&self) -> bool {
        RESTORE_KEY.as_bytes().starts_with(&self.prefix) && self.databases().contains(Database::ZERO)
    }
}

pub(super) fn restore(
    repository: &Repository,
    client: &Client,
    output: &mut Output,
    arguments: &RestoreBackup,
    prefix: &OsStr,
    selection: Option<Selection>,
) -> Result<(), Failure> {
    let scope =
        Scope { prefix: input::prefix(Some(prefix))?, selection: selection.unwrap_or(Selection::One(Database::ZERO)) };

    let manifest = select(repository, output, arguments)?;
    let prepared = prepare(repository, client, output, arguments, &manifest, &scope);
    let Some(extract) = prepared.map_err(|failure| advised(failure, "the store was not changed"))? else {
        return Ok(output.note("nothing was restored")?);
    };

    mark(client, &scope).map_err(|failure| advised(failure, "no key with the prefix was changed"))?;

    let advice = format!(
        "the prefix is only partly restored, and backups are paused: fix the cause, and repeat the command with --replace \
         --id {}",
        manifest.id
    );
    let imported =
        load(client, &scope, extract.file, arguments.replace).map_err(|failure| advised(failure, &advice))?;
    let resume = format!("the prefix is restored; to resume backups, run `kvcli delete {RESTORE_KEY} --db 0`");
    client.delete(RESTORE_KEY).map_err(|error| advised(error, &resume))?;

    if imported.skipped > 0 {
        let cause = if arguments.replace { "has expired" } else { "has expired or was just written by another client" };
        output.warn(format_args!("skipped {}, each of which {cause}", count_of_keys(imported.skipped as usize)))?;
    }
    report(output, &manifest, &scope, imported.created + imported.replaced)
}

/// Checks the backup and the store. Returns the keys to restore, or `None` if the user cancels the restore.
fn prepare(
    repository: &Repository,
    client: &Client,
    output: &mut Output,
    arguments: &RestoreBackup,
    manifest: &Manifest,
    scope: &Scope,
) -> Result<Option<Extract>, Failure> {
    require_permission(client, scope)?;
    require_permission(client, &Scope { prefix: RESTORE_KEY.into(), selection: Selection::One(Database::ZERO) })
        .map_err(|failure| advised(failure, "that key pauses backups until the restore is complete"))?;
    require_clearing(client, arguments)?;
    require_writable(client, scope)?;
    let limits = client.info()?.limits;
    if let Some(policy @ ("evict" | "volatile")) = limits.memory_policy.as_deref() {
        let error = anyhow!("memory.policy is {policy}, so the restore could evict keys outside the prefix");
        return Err(Failure::new(Exit::Conflict, error).hint("set memory.policy to reject during the restore"));
    }

    let extract = extract(repository, output, manifest, scope)?;
    let elsewhere = format!("other databases have {} with the prefix", count_of_keys(extract.keys_elsewhere as usize));
    let elsewhere = (extract.keys_elsewhere > 0).then(|| format!("in the backup, {elsewhere}; --db selects them"));
    if extract.keys == 0 {
        let error = anyhow!("backup {} has {}", manifest.id, scope.describe(0));
        let advice = pattern_advice(&scope.prefix).unwrap_or("check the prefix");
        let hint = elsewhere.unwrap_or_else(|| format!("{advice}; {}", catalog::CHOOSE));
        return Err(Failure::new(Exit::Missing, error).hint(hint));
    }
    if let Some(elsewhere) = elsewhere {
        output.warn(elsewhere)?;
    }

    let (current_keys, current_estimate) = measure(client, scope)?;
    if current_keys > 0 && !arguments.replace {
        let error = anyhow!("the store has {}", scope.describe(current_keys));
        return Err(Failure::new(Exit::Conflict, error).hint("add --replace to delete those keys first"));
    }
    if let Some(limit_bytes) = limits.memory_bytes_max
        && !arguments.no_memory_check
    {
        capacity::require_fit_beside_others(client, &extract.estimate, &current_estimate, limit_bytes)?;
    }

    if arguments.replace {
        let backup_keys = scope.describe(extract.keys);
        let store_keys = count_of_keys(current_keys as usize);
        output.note(format_args!(
            "backup {} is {} old and has {backup_keys}; the store has {store_keys} there",
            manifest.id,
            age(manifest)
        ))?;
        if !confirmed(output, &scope.describe(current_keys))? {
            return Ok(None);
        }
    }
    Ok(Some(extract))
}

fn require_permission(client: &Client, scope: &Scope) -> Result<(), Failure> {
    let caller = client.whoami()?;
    let covers_text = caller.write.iter().any(|allowed| scope.prefix.starts_with(allowed.as_bytes()));
    let covers_bytes = |allowed: &String| STANDARD.decode(allowed).is_ok_and(|bytes| scope.prefix.starts_with(&bytes));
    let has_prefix = covers_text || caller.write_b64.iter().any(covers_bytes);

    let allowed = caller.databases.as_ref();
    let has_databases =
        allowed.is_none_or(|allowed| scope.databases().iter().all(|database| allowed.contains(&database.number())));
    if caller.admin || has_prefix && has_databases {
        return Ok(());
    }

    let error = anyhow!("the token must be allowed to write {}", scope.name());
    Err(Failure::new(Exit::NotAuthorised, error).hint("use another token; `kvcli whoami` shows its permissions"))
}

/// Fails if the store is read-only, or if another restore is incomplete.
fn require_writable(client: &Client, scope: &Scope) -> Result<(), Failure> {
    let mode = access_mode(client)?;
    if mode.is_read_only {
        let error = anyhow!("the store is {}", describe(&mode));
        return Err(Failure::new(Exit::Conflict, error).hint("finish the restore of the whole store first"));
    }
    is_marked(client, scope).map(drop)
}

/// Returns whether an earlier restore of this scope has left its mark. Fails if another restore has.
fn is_marked(client: &Client, scope: &Scope) -> Result<bool, Failure> {
    let Some(mark) = client.get(RESTORE_KEY)? else { return Ok(false) };
    if mark.bytes == scope.name() {
        return Ok(true);
    }

    let error = anyhow!("another restore is running or has failed: {}", escape(&mark.bytes));
    let advice = format!("finish it first, or give it up with `kvcli delete {RESTORE_KEY} --db 0`");
    Err(Failure::new(Exit::Conflict, error).hint(advice))
}

/// Marks the store as incomplete.
fn mark(client: &Client, scope: &Scope) -> Result<(), Failure> {
    if !is_marked(client, scope)? {
        let key = Key::new(RESTORE_KEY.as_bytes()).expect("the key is short");
        client.set_with(Set { ttl: Ttl::None, condition: Condition::Absent, ..Set::new(key, scope.name()) })?;
    }
    Ok(())
}

/// Verifies the whole backup, and copies the keys in the scope to a temporary file.
fn extract(repository: &Repository, output: &Output, manifest: &Manifest, scope: &Scope) -> Result<Extract, Failure> {
    let temporary_failure = |error: io::Error| {
        Failure::new(Exit::BadFile, anyhow!("cannot copy the keys to a temporary file: {error}"))
            .hint("set TMPDIR to a directory with enough space")
    };
    let mut file = BufWriter::new(tempfile::tempfile().map_err(temporary_failure)?);
    let mut pending = Vec::new();
    let export =
        Export { prefix: Key::empty(), all_databases: true, sorted: true, format: Format::Cbor, libraries: None };
    let mut encoder = ExportEncoder::begin(&export, Revision(0), true, &mut pending);

    let mut estimate = MemoryEstimate::default();
    let mut keys = 0;
    let mut keys_elsewhere = 0;
    let copy = |Record { key, command, starts_key }: Record<'_>| {
        if !key.as_bytes().starts_with(&scope.prefix) {
            return Ok(());
        }
        if !scope.databases().contains(key.database()) {
            keys_elsewhere += u64::from(starts_key);
            return Ok(());
        }

        keys += u64::from(starts_key);
        estimate.add(command);
        encoder.add(import::pack(command), starts_key, &mut pending);
        file.write_all(&std::mem::take(&mut pending)).map_err(temporary_failure)
    };

    let progress = catalog::progress(output, "verifying", manifest);
    let copied = repository.read(manifest, |bytes| progress.inc(bytes), copy);
    progress.finish_and_clear();
    copied?;

    encoder.end(&mut pending);
    file.write_all(&pending).map_err(temporary_failure)?;
    let mut file = file.into_inner().map_err(|error| temporary_failure(error.into_error()))?;
    file.rewind().map_err(temporary_failure)?;
    Ok(Extract { file, keys, estimate, keys_elsewhere })
}

/// Returns the number of the store's keys in the scope, and their memory.
fn measure(client: &Client, scope: &Scope) -> Result<(u64, MemoryEstimate), Failure> {
    let mut keys = 0;
    let mut estimate = MemoryEstimate::default();
    for database in scope.clients(client) {
        for page in database.pages(ListOptions::of_prefix(scope.prefix.clone())) {
            for item in page?.items {
                keys += 1;
                estimate.add_listed(&item.key, item.meta.map_or(0, |meta| meta.size));
            }
        }
    }
    Ok((keys, estimate))
}

/// Deletes the keys in the scope if `replace` is set, and imports `file`. Without `replace`, no key is overwritten.
fn load(client: &Client, scope: &Scope, file: File, replace: bool) -> Result<ImportAnswer, Failure> {
    if replace {
        for database in scope.clients(client) {
            database.delete_prefix(&scope.prefix)?;
            if scope.includes_mark() {
                mark(client, scope)?;
            }
        }
    }

    let mode = if replace { ImportMode::Upsert } else { ImportMode::Insert };
    let imported = client.all_databases().import(Import { format: Format::Cbor, mode, skip: 0 }, file);
    imported.map_err(|error| super::memory_full(&error).unwrap_or_else(|| error.into()))
}

/// Reports the success. A pipe gets only the backup's ID.
fn report(output: &mut Output, manifest: &Manifest, scope: &Scope, restored_keys: u64) -> Result<(), Failure> {
    if output.view.is_json() {
        render::serialized(&mut output.out, &Restored { backup: BackupRow::complete(manifest), restored_keys })?;
    } else if output.view.is_human_readable() {
        writeln!(output.out, "restored {} from backup {}", scope.describe(restored_keys), manifest.id)?;
    } else {
        writeln!(output.out, "{}", manifest.id)?;
    }
    Ok(())
}
