//! `expire`, `persist` and `copy` for all keys with a prefix.

use std::io::{BufReader, Seek as _, Write as _};

use anyhow::{Context as _, anyhow};
use indicatif::ProgressBar;
use kvd_client::{ExportOptions, Format, Import, ImportMode, Key, RedisReply};
use kvd_rest::body::Message as _;
use serde_json::json;

use super::export_lines::Renamed;
use super::files::{self, styled};
use super::{Connection, count_of_keys, redis, selection};
use crate::escape::escape;
use crate::exit::{Exit, Failure};
use crate::flags::{CopyKey, ManyKeys};
use crate::render::{self, Output};

/// Gives each key a time to live, or removes its expiry if `ttl_ms` is `None`.
pub(super) fn set_expiry(
    client: &Connection,
    output: &mut Output,
    prefix: &[u8],
    ttl_ms: Option<u64>,
    arguments: &ManyKeys,
) -> Result<Exit, Failure> {
    if arguments.dry_run {
        return selection::dry_run_prefix(client, output, prefix, None);
    }
    if prefix.is_empty() && !output.is_confirmed {
        return Err(Failure::usage("this would change every key").hint("add --yes to confirm"));
    }

    let ttl = ttl_ms.map(|ms| ms.to_string());
    let name: &[u8] = if ttl.is_some() { b"PEXPIRE" } else { b"PERSIST" };
    let commands_max = client.info()?.limits.batch_items_max as usize;
    let progress = counter(output, "keys");
    let mut listed = 0;
    let mut changed = 0;

    for keys in selection::pages(client, prefix, false) {
        let partly = |failure: Failure| {
            failure.hint(format!("{} were changed; fix the cause, and run the command again", count_of_keys(changed)))
        };
        let keys = keys.map_err(partly)?;
        let commands: Vec<Vec<&[u8]>> = keys
            .iter()
            .map(|key| [name, key.as_bytes()].into_iter().chain(ttl.as_deref().map(str::as_bytes)).collect())
            .collect();
        if commands.is_empty() {
            continue;
        }

        let commands: Vec<&[&[u8]]> = commands.iter().map(Vec::as_slice).collect();
        let mut replies = Vec::with_capacity(commands.len());
        for commands in commands.chunks(commands_max) {
            replies.extend(client.redis_pipeline(commands).map_err(|error| partly(error.into()))?);
        }
        if let Some(RedisReply::Error(error)) = replies.iter().find(|reply| matches!(reply, RedisReply::Error(_))) {
            return Err(redis::failure_of(error)
                .hint("some keys may have been changed; fix the cause, and run the command again"));
        }

        changed += replies.iter().filter(|reply| **reply == RedisReply::Integer(1)).count();
        listed += keys.len();
        progress.set_position(listed as u64);
    }
    progress.finish_and_clear();

    if output.view.is_json() {
        render::serialized(&mut output.out, &json!({"keys": listed, "changed": changed}))?;
    } else if listed > 0 {
        output.note(format_args!("changed the expiry of {changed} of {}", count_of_keys(listed)))?;
    }
    selection::report_matches(output, prefix, listed)
}

/// Copies the keys of one revision to another prefix, through a temporary file.
pub(super) fn copy(
    client: &Connection,
    output: &mut Output,
    [from, to]: &[Key<'static>; 2],
    arguments: &CopyKey,
) -> Result<Exit, Failure> {
    client.require_one_database("a copy")?;
    let from = from.as_bytes();
    let to = to.as_bytes();
    if arguments.dry_run {
        return selection::dry_run_prefix(client, output, from, Some(to));
    }

    // Finishing the export first frees the server from keeping old versions, and shows that the export is complete.
    let temporary = |error: anyhow::Error| {
        Failure::new(Exit::BadFile, error).hint("nothing was copied; TMPDIR selects the directory")
    };
    let mut file = tempfile::tempfile().context("cannot create a temporary file").map_err(temporary)?;
    let reading = if output.shows_progress() { files::spinner() } else { ProgressBar::hidden() };
    for piece in client.export(ExportOptions {
        prefix: from.to_vec(),
        sorted: false,
        format: Format::Json,
        ..ExportOptions::default()
    })? {
        let piece = piece.map_err(files::export_interrupted)?;
        file.write_all(&piece).context("cannot write a temporary file").map_err(temporary)?;
        reading.inc(piece.len() as u64);
    }
    reading.finish_and_clear();
    file.rewind()?;

    let writing = if output.shows_progress() {
        files::bar(reading.position(), "{bytes}/{total_bytes}")
    } else {
        ProgressBar::hidden()
    };
    let renamed = Renamed::new(BufReader::new(writing.wrap_read(file)), from.len(), to.to_vec());
    let mode = if arguments.arguments.force { ImportMode::Upsert } else { ImportMode::Insert };
    let imported = client.import(Import { mode, skip: 0, format: Format::Json }, renamed);
    writing.finish_and_clear();
    let imported = imported.map_err(|error| {
        Failure::from(error).hint("some keys may have been copied; fix the cause, and run the command again")
    })?;

    let copied = count_of_keys((imported.created + imported.replaced) as usize);
    if output.view.is_json() {
        output.json(&imported.encode(Format::Json, false))?;
    } else if imported.items > 0 {
        output.note(format_args!("copied {copied}: {} new, {} replaced", imported.created, imported.replaced))?;
    }
    if imported.skipped > 0 && mode == ImportMode::Insert {
        let error = anyhow!(
            "skipped {} that existed under `{}`, or had just expired",
            count_of_keys(imported.skipped as usize),
            escape(to)
        );
        return Err(Failure::new(Exit::Conflict, error).hint("add --force to overwrite existing keys"));
    }
    selection::report_matches(output, from, imported.items as usize)
}

/// Returns a progress indicator for an unknown number of things.
pub(super) fn counter(output: &Output, things: &str) -> ProgressBar {
    if !output.shows_progress() {
        return ProgressBar::hidden();
    }
    let counter = ProgressBar::no_length().with_finish(indicatif::ProgressFinish::AndClear);
    styled(counter, &format!("{{spinner}} {{human_pos}} {things}, {{elapsed}}"))
}
