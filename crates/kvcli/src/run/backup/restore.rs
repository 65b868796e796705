//! Restores a backup. All checks, including the verification of the backup, come before the first change to the store.

use std::collections::BTreeSet;
use std::io::{self, Cursor, Read};
use std::sync::mpsc::{Receiver, sync_channel};

use anyhow::anyhow;
use kvd_backup::{Manifest, Repository};
use kvd_client::blocking::Client;
use kvd_client::{Format, Import, ListOptions};
use kvd_types::Databases;

use super::catalog::{self, CHOOSE};
use super::tokens::{Changes, Tokens};
use super::{advised, report};
use crate::exit::{Exit, Failure};
use crate::flags::RestoreBackup;
use crate::render::Output;
use crate::run::write::confirmed;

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
    let advice = format!(
        "the store is only partly restored: fix the cause, and repeat the command with --replace --id {}",
        manifest.id
    );
    load(repository, client, output, &manifest, arguments.replace)
        .and_then(|()| tokens.apply(client))
        .map_err(|failure| advised(failure, &advice))?;
    report(output, "restored", &manifest)
}

fn select(repository: &Repository, output: &mut Output, arguments: &RestoreBackup) -> Result<Manifest, Failure> {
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
    let tokens = manifest.origin.tokens.clone().filter(|_| !arguments.no_tokens).map(Tokens::parse);
    let invalid = || Failure::new(Exit::BadFile, anyhow!("the tokens in backup {} are invalid", manifest.id));
    let tokens = tokens.map(|tokens| tokens.ok_or_else(invalid)).transpose()?;
    let changes = match (&tokens, &arguments.tokens_file) {
        (Some(tokens), None) => Changes::plan(client, tokens, caller.name.as_deref())?,
        (None, Some(_)) => return Err(Failure::usage("the backup has no tokens").hint("omit --tokens-file")),
        _ => Changes::default(),
    };
    let require_empty = || if arguments.replace { Ok(()) } else { require_empty(client) };
    require_empty()?;
    if !changes.create.is_empty() {
        let names: Vec<&str> = changes.create.keys().map(String::as_str).collect();
        output.warn(format_args!("these tokens become valid, even if they were revoked: {}", names.join(", ")))?;
    }
    let mut losses = Vec::from_iter(arguments.replace.then(|| "every key in all databases".to_owned()));
    losses.extend((!changes.revoke.is_empty()).then(|| format!("the current tokens {}", changes.revoke.join(", "))));
    if !losses.is_empty() && !arguments.yes && !confirmed(output, &losses.join(" and "))? {
        return Ok(None);
    }
    catalog::check(repository, output, manifest)?;
    // A client may have written a key during the verification.
    require_empty()?;
    if let Some((tokens, path)) = tokens.zip(arguments.tokens_file.as_ref()) {
        tokens.save(path)?;
        let advice = "name that file in the server's setting security.tokens, and restart the server";
        output.note(format_args!("saved the tokens in {}; to use them, {advice}", path.display()))?;
    }
    Ok(Some(changes))
}

fn databases(client: &Client) -> impl Iterator<Item = (u8, Client)> {
    let numbers = Databases::ALL.iter().map(|database| database.number());
    numbers.map(|number| (number, client.database(number).expect("the database number is valid")))
}

fn require_empty(client: &Client) -> Result<(), Failure> {
    for (number, database) in databases(client) {
        for page in database.pages(ListOptions::default()) {
            if !page?.items.is_empty() {
                let error = anyhow!("the store is not empty: database {number} has keys");
                return Err(Failure::new(Exit::Conflict, error).hint("add --replace to delete all keys first"));
            }
        }
    }
    Ok(())
}

/// Imports the backup's keys, after deleting the existing ones if `replace` is set.
fn load(
    repository: &Repository,
    client: &Client,
    output: &Output,
    manifest: &Manifest,
    replace: bool,
) -> Result<(), Failure> {
    if replace {
        databases(client).try_for_each(|(_, database)| database.delete_all().map(drop))?;
    }
    let evicted_before = client.stats()?.evicted;
    let (progress, (sender, parts)) = (catalog::progress(output, "restoring", manifest), sync_channel(1));
    let (fetched, (repository, manifest)) = (progress.clone(), (repository.clone(), manifest.clone()));
    // The thread is not joined, because after an error the connection can keep the receiver alive.
    std::thread::spawn(move || {
        for (contents, part) in repository.parts(&manifest).zip(&manifest.parts) {
            let Ok(()) = sender.send(contents) else { break };
            fetched.inc(part.bytes);
        }
    });
    let (import, parts) =
        (Import { format: Format::Cbor, ..Import::default() }, Parts { parts, current: Cursor::default() });
    let imported = client.all_databases().import(import, parts);
    progress.finish_and_clear();
    imported?;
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
