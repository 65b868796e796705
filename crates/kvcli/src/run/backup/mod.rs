//! The `backup` command. `catalog` works only with the backups' location, and the other modules with a server.

mod capacity;
mod catalog;
mod create;
mod prefix;
mod restore;
pub(super) mod tokens;

use std::io::Write as _;
use std::path::Path;

use kvd_backup::{Error, Manifest, Repository};
use kvd_client::blocking::Client;
use kvd_files::expand;
use kvd_rest::database::Selection;

use super::{Connect, Connection};
use crate::exit::{Exit, Failure};
use crate::flags::{BackupCommand, Global};
use crate::render::{self, BackupRow, Output};

pub(super) fn run(
    connect: Connect<'_>,
    output: &mut Output,
    global: &Global,
    command: &BackupCommand,
) -> Result<Exit, Failure> {
    if let BackupCommand::Restore(arguments) = command
        && let Some(prefix) = &arguments.prefix
    {
        let repository = open(&arguments.location)?;
        let connection = connect()?;
        prefix::restore(&repository, &client(&connection)?, output, arguments, prefix, connection.selection)?;
        return Ok(Exit::Ok);
    }
    if matches!(global.db, Some(Selection::One(_))) {
        let advice = "omit --db to act on all databases; for a single database, use `kvcli export` and \
            `kvcli import`, or restore some of its keys with --prefix";
        return Err(Failure::usage("a backup always covers all databases").hint(advice));
    }

    match command {
        BackupCommand::Create { location, no_tokens } => {
            output.doubt_directory(location)?;
            create::create(&open(location)?, &client(&connect()?)?, output, global.read, !no_tokens)
        }
        BackupCommand::List { location } => catalog::list(&open(location)?, output),
        BackupCommand::Verify { location, id } => catalog::verify(&open(location)?, output, id.as_ref()),
        BackupCommand::Restore(arguments) => {
            let repository = open(&arguments.location)?;
            let connection = connect()?;
            let client = client(&connection)?;
            if let Some(selected) = connection.selected_database().filter(|_| arguments.replace) {
                restore::require_no_other_keys(&client, selected.number())?;
            }
            restore::restore(&repository, &client, output, arguments)
        }
        BackupCommand::Prune(arguments) => catalog::prune(&open(&arguments.location)?, output, arguments),
    }?;
    Ok(Exit::Ok)
}

fn open(location: &Path) -> Result<Repository, Failure> {
    Ok(Repository::open(&expand(location)?, &|name| std::env::var_os(name))?)
}

/// Returns a client with linearizable reads and no selected database.
fn client(connection: &Connection) -> Result<Client, Failure> {
    Ok(Client::new(connection.endpoint.builder(&connection.endpoint.urls).build()?)?)
}

/// Reports that a command has succeeded. A pipe gets only the backup's ID.
fn report(output: &mut Output, verb: &str, manifest: &Manifest) -> Result<(), Failure> {
    match output.view {
        view if view.is_json() => render::serialized(&mut output.out, &BackupRow::complete(manifest))?,
        view if view.is_human_readable() => {
            let keys = super::count_of_keys(manifest.keys as usize);
            let size = render::bytes(manifest.bytes());
            let tokens = if manifest.origin.tokens.is_some() { "with" } else { "without" };
            writeln!(output.out, "{verb} backup {}: {keys}, {size}, {tokens} tokens", manifest.id)?;
        }
        _ => writeln!(output.out, "{}", manifest.id)?,
    }
    Ok(())
}

/// Adds `advice` before any hint that the failure already has.
pub(super) fn advised(failure: impl Into<Failure>, advice: &str) -> Failure {
    let failure = failure.into();
    let hint = failure.hint.as_ref().map_or(advice.to_owned(), |hint| format!("{advice}; {hint}"));
    failure.hint(hint)
}

#[derive(Debug, thiserror::Error)]
#[error("the target's memory is full")]
struct MemoryFull;

pub(super) fn is_memory_full(failure: &Failure) -> bool {
    failure.error.as_ref().is_some_and(anyhow::Error::is::<MemoryFull>)
}

/// Replaces the server's message, which advises eviction, deletes or `skip`. None of those suits a restore or a mirror.
pub(super) fn memory_full(error: &kvd_client::Error) -> Option<Failure> {
    (error.code() == Some("memory-full"))
        .then(|| Failure::new(Exit::Limit, MemoryFull).hint("raise memory.max on all of its servers"))
}

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        let exit = match error {
            Error::Settings(_) => Exit::Usage,
            Error::Unavailable(_) => Exit::NotReachable,
            Error::Denied(_) => Exit::NotAuthorised,
            Error::IncompleteStore(_) => Exit::Conflict,
            Error::Storage(_)
            | Error::Archived { .. }
            | Error::Damaged { .. }
            | Error::NewerFormat { .. }
            | Error::Unfinished(_)
            | Error::Export(_) => Exit::BadFile,
        };
        Failure::new(exit, error)
    }
}
