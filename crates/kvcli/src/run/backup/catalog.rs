//! Lists, selects, verifies and prunes backups, without contacting a server.

use std::io::Write as _;
use std::time::SystemTime;

use anyhow::anyhow;
use indicatif::ProgressBar;
use kvd_backup::{Entry, Id, Manifest, MemoryEstimate, Repository, Retention, State};

use super::{advised, report};
use crate::escape::escape;
use crate::exit::{Exit, Failure};
use crate::flags::PruneBackups;
use crate::render::{self, BackupRow, Output, View};
use crate::run::files::bar;

pub(super) const CHOOSE: &str = "`kvcli backup list` shows the backups, and --id selects one";

pub(super) fn list(repository: &Repository, output: &mut Output) -> Result<(), Failure> {
    let entries = repository.list()?;
    let rows: Vec<_> = entries.iter().map(BackupRow::of).collect();

    let out = &mut output.out;
    match output.view {
        View::Json => render::serialized(out, &rows)?,
        View::Ndjson => rows.iter().try_for_each(|row| render::serialized(out, row))?,
        View::Human | View::Table if rows.is_empty() => output.note("there are no backups in this location")?,
        View::Human | View::Table => writeln!(out, "{}", render::backup_table(&rows))?,
        View::Piped | View::Tsv | View::Raw | View::Env => rows.iter().try_for_each(|row| row.write_tsv(out))?,
    }
    warn_of_anomalies(&entries, output)
}

/// Warns about the backups that pruning neither counts nor deletes.
fn warn_of_anomalies(entries: &[Entry], output: &mut Output) -> Result<(), Failure> {
    for Entry { id, state } in entries {
        match state {
            State::Unreadable(error) => output.warn(error)?,
            _ if id.is_in_future(SystemTime::now()) => {
                output.warn(format_args!("backup {id} is dated in the future; check the clocks"))?;
            }
            _ => {}
        }
    }
    Ok(())
}

pub(super) fn verify(repository: &Repository, output: &mut Output, id: Option<&Id>) -> Result<(), Failure> {
    let manifest = match id {
        Some(id) => named(repository, id)?,
        None => newest(repository.list()?, output)?,
    };
    check(repository, output, &manifest, None)?;
    report(output, "verified", &manifest)
}

pub(super) fn named(repository: &Repository, id: &Id) -> Result<Manifest, Failure> {
    match repository.state(id)? {
        State::Complete(manifest) => Ok(manifest),
        State::Incomplete => {
            Err(Failure::new(Exit::Missing, anyhow!("backup {id} does not exist or is incomplete")).hint(CHOOSE))
        }
        State::Unreadable(error) => Err(advised(error, CHOOSE)),
    }
}

/// Returns the newest backup that has a manifest. If that manifest is damaged, only the user may choose an older backup.
pub(super) fn newest(entries: Vec<Entry>, output: &mut Output) -> Result<Manifest, Failure> {
    for Entry { id, state } in entries.into_iter().rev() {
        match state {
            State::Complete(_) if id.is_in_future(SystemTime::now()) => {
                let error = anyhow!("backup {id} is dated in the future, so it may not be the newest");
                return Err(Failure::new(Exit::Usage, error).hint(CHOOSE));
            }
            State::Complete(manifest) => return Ok(manifest),
            State::Incomplete => {
                output.warn(format_args!("skipping backup {id}, which is running or was interrupted"))?
            }
            State::Unreadable(error) => return Err(advised(error, CHOOSE)),
        }
    }

    Err(Failure::new(Exit::Missing, anyhow!("there is no complete backup in this location"))
        .hint("name the location that contains the backups' directories; --id selects one of them"))
}

/// Verifies a backup, and shows the progress.
pub(super) fn check(
    repository: &Repository,
    output: &Output,
    manifest: &Manifest,
    estimate: Option<&mut MemoryEstimate>,
) -> Result<(), Failure> {
    let progress = progress(output, "verifying", manifest);
    let verified = repository.verify(manifest, |bytes| progress.inc(bytes), estimate);
    progress.finish_and_clear();
    Ok(verified?)
}

/// Returns a progress bar for reading a backup's files.
pub(super) fn progress(output: &Output, verb: &str, manifest: &Manifest) -> ProgressBar {
    if output.shows_progress() {
        bar(manifest.bytes(), &format!("{verb} {{bytes}}/{{total_bytes}}"))
    } else {
        ProgressBar::hidden()
    }
}

pub(super) fn prune(repository: &Repository, output: &mut Output, arguments: &PruneBackups) -> Result<(), Failure> {
    let retention = Retention { keep: arguments.keep, store: arguments.store.as_deref() };
    if retention.keep == 0 && retention.store.is_none() {
        return Err(Failure::usage("--keep 0 would delete every backup").hint("select one store with --store"));
    }

    let entries = repository.list()?;
    warn_of_anomalies(&entries, output)?;
    if let Some(store) = retention.store.filter(|store| !entries.iter().any(|entry| store_of(entry) == Some(store))) {
        let error = anyhow!("there is no backup of the store `{}`", escape(store.as_bytes()));
        return Err(Failure::new(Exit::Missing, error).hint("`kvcli backup list` shows the store of each backup"));
    }

    let plan = retention.plan(&entries, SystemTime::now());
    if !arguments.dry_run {
        for manifest in &plan.verify {
            let advice = "nothing was deleted; if the backup is damaged, delete its files and create a new backup";
            check(repository, output, manifest, None).map_err(|failure| advised(failure, advice))?;
        }
        for id in &plan.delete {
            repository.remove(id)?;
        }
    }

    match output.view {
        View::Json => render::serialized(&mut output.out, &plan.delete)?,
        View::Ndjson => plan.delete.iter().try_for_each(|id| render::serialized(&mut output.out, id))?,
        _ => plan.delete.iter().try_for_each(|id| writeln!(output.out, "{id}"))?,
    }
    if output.view.is_human_readable() {
        let verb = if arguments.dry_run { "would delete" } else { "deleted" };
        output.note(format_args!("{verb} {} of {} backups", plan.delete.len(), entries.len()))?;
    }
    Ok(())
}

pub(super) fn store_of(entry: &Entry) -> Option<&str> {
    match &entry.state {
        State::Complete(manifest) => Some(&manifest.origin.store),
        State::Incomplete | State::Unreadable(_) => None,
    }
}
