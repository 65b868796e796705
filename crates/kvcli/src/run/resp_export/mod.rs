//! `export --format resp`, which translates an NDJSON export into commands for `redis-cli --pipe` while it downloads the export.
//!
//! `records` decodes the export, `commands` translates its records, and `encode` writes commands in the Redis protocol.

mod commands;
mod encode;
mod records;

use std::io::{self, IsTerminal as _, Write};

use indicatif::ProgressBar;
use kvd_client::{ExportOptions, Revision};
use kvd_rest::body::Format;

use self::commands::Translator;
use self::records::Decoder;
use super::Connect;
use super::export_lines::unreadable;
use super::files::{allow_empty, export_interrupted, export_refused, source, spinner, write_export};
use crate::exit::{Exit, Failure};
use crate::flags::Export;
use crate::input::Records;
use crate::render::Output;

/// The last command of a failed export. A pipeline exits with the status of redis-cli, which would otherwise report success.
/// Redis does not know the command, so it repeats these words in an error, and redis-cli exits with status 1.
const FAILURE_COMMAND: [&[u8]; 2] = [b"KVCLI-EXPORT-FAILED", b"the data is incomplete: see the error from kvcli"];

/// The facts about a complete export that kvcli reports.
struct Summary {
    revision: Revision,
    keys: u64,
    /// The number of strings whose content type was dropped.
    content_types: u64,
}

pub(super) fn export(connect: Connect<'_>, output: &mut Output, arguments: &Export) -> Result<Exit, Failure> {
    if arguments.file().is_none() && io::stdout().is_terminal() {
        return Err(Failure::usage("cannot write binary Redis commands to a terminal")
            .hint("pipe the output into `redis-cli --pipe`, or use -f FILE"));
    }

    let progress = if output.shows_progress() { spinner() } else { ProgressBar::hidden() };
    let write = |destination: &mut dyn Write| {
        write_commands(connect, arguments, &progress, destination).inspect_err(|_| {
            // The first error is reported. If the destination has failed too, nothing can reach its reader.
            let _ = encode::command(destination, &FAILURE_COMMAND).and_then(|()| destination.flush());
        })
    };
    let summary = write_export(output, arguments, write);
    progress.finish_and_clear();
    let Summary { revision, keys, content_types } = summary?;

    if output.view.is_human_readable() {
        output.note(format_args!("exported revision {revision}, keys: {keys}"))?;
    }
    if content_types > 0 {
        output
            .warn(format_args!("keys written without their content type, which Redis cannot store: {content_types}"))?;
    }
    Ok(Exit::Ok)
}

/// Downloads the export, and writes its translation to `destination`. The arguments are checked here, so that their errors
/// also reach redis-cli.
fn write_commands(
    connect: Connect<'_>,
    arguments: &Export,
    progress: &ProgressBar,
    destination: &mut dyn Write,
) -> Result<Summary, Failure> {
    if arguments.strip_prefix {
        return Err(Failure::usage("--strip-prefix works only with --format env"));
    }
    let prefix = crate::input::prefix(arguments.prefix.as_deref())?;

    let connection = connect()?;
    let options = ExportOptions {
        prefix: prefix.clone(),
        sorted: !arguments.unsorted,
        format: Format::Json,
        ..ExportOptions::default()
    };
    let (client, libraries) = source(&connection, &prefix)?;
    let pieces = client.export(options).map_err(export_refused)?;
    let revision = pieces.revision();
    for library in &libraries.sources {
        encode::command(destination, &[b"FUNCTION", b"LOAD", b"REPLACE", library])?;
    }

    let mut decoder = Decoder::default();
    let mut translator = Translator::new(destination);
    for piece in pieces {
        let piece = piece.map_err(export_interrupted)?;
        let mut rest = &piece[..];
        while !rest.is_empty() {
            if let Some(record) = decoder.read(&mut rest).map_err(unreadable)? {
                translator.write(&record)?;
            }
        }
        progress.inc(piece.len() as u64);
    }

    let keys = decoder.finish().map_err(unreadable)?;
    if keys == 0 && libraries.is_empty() {
        allow_empty(&prefix, arguments)?;
    }

    let content_types = translator.content_types();
    translator.finish()?;
    Ok(Summary { revision, keys, content_types })
}

/// Returns the commands that replace a key with these records, in the Redis protocol.
pub(super) fn restoring_commands(records: Records) -> Result<Vec<u8>, Failure> {
    let mut commands = Vec::new();
    let mut translator = Translator::new(&mut commands);
    for record in records {
        translator.write(&record?)?;
    }
    translator.finish()?;
    Ok(commands)
}
