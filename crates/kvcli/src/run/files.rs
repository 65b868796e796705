//! The `export` command, and the progress bars and notes of transfers.

use std::io::{self, IsTerminal as _, Write};
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;
use std::time::Duration;

use bytesize::ByteSize;
use indicatif::{ProgressBar, ProgressStyle};
use kvd_client::blocking::{Client, Exported};
use kvd_client::{Error, ExportOptions, StatsAnswer};
use kvd_files::{OutputFile, Readers, expand};
use kvd_rest::body::Format;
use kvd_rest::database::Selection;
use kvd_rest::import::{END_BYTES, items_at_end};

use super::{Connection, libraries, selection};
use crate::escape::escape;
use crate::exit::{Exit, Failure};
use crate::flags::{Export, ExportFormat, FileFormat};
use crate::input::{Tally, format_by_name, shell_quote};
use crate::render::{Output, View};

const TO_REDIS: &str = "kvd does not write Redis's files. To load the keys into Redis, run \
    `kvcli export --format resp | redis-cli --pipe`";

/// The extensions of compressed files, and the programs that write them.
const COMPRESSORS: [(&str, &str); 7] =
    [("gz", "gzip"), ("tgz", "gzip"), ("zst", "zstd"), ("xz", "xz"), ("bz2", "bzip2"), ("lz4", "lz4"), ("zip", "zip")];

/// The redraw interval of progress bars.
const TICK: Duration = Duration::from_millis(100);

pub(super) fn export(
    connection: &Connection,
    output: &mut Output,
    prefix: Vec<u8>,
    arguments: &Export,
    has_db_flag: bool,
) -> Result<Exit, Failure> {
    if arguments.strip_prefix {
        return Err(Failure::usage("--strip-prefix works only with --format env"));
    }
    let client = connection.require_no_tx("an export")?;
    let format = if arguments.format == ExportFormat::Cbor { Format::Cbor } else { Format::Json };
    let is_shown = arguments.file().is_none() && io::stdout().is_terminal();
    if format == Format::Cbor && is_shown {
        return Err(
            Failure::usage("cannot write binary CBOR to a terminal").hint("use -f FILE, or redirect the output")
        );
    }

    let progress = if !output.shows_progress() || is_shown {
        ProgressBar::hidden()
    } else if prefix.is_empty() && format == Format::Json {
        // A full NDJSON export has about one line per key, so its total is known from the statistics.
        bar(keys_in(&client.stats()?, connection.selection), "{pos}/{len} keys, {per_sec}")
    } else {
        spinner()
    };

    let is_counted_in_lines = progress.length().is_some();
    let pieces = client.export(ExportOptions { prefix: prefix.clone(), sorted: !arguments.unsorted, format })?;
    let revision = pieces.revision();
    let other_databases = pieces.other_databases().to_vec();

    let mut bytes = 0;
    let mut last = Vec::new();
    let on_piece = |piece: &[u8]| {
        bytes += piece.len() as u64;
        last.extend_from_slice(&piece[piece.len().saturating_sub(END_BYTES)..]);
        last.drain(..last.len().saturating_sub(END_BYTES));
        let lines = || piece.iter().filter(|byte| **byte == b'\n').count() as u64;
        progress.inc(if is_counted_in_lines { lines() } else { piece.len() as u64 });
    };
    match arguments.file() {
        Some(path) => into_file(output, path, |file| copy(pieces, file, on_piece))?,
        None => copy(pieces, &mut output.out, on_piece)?,
    }
    progress.finish_and_clear();

    let is_empty = items_at_end(format, &last) == Some(0);
    match arguments.file() {
        Some(path) => report_file(output, path, &prefix, is_empty)?,
        None if is_empty && !prefix.is_empty() => return Err(empty_export(&prefix, arguments)),
        None => {}
    }

    if output.view.is_human_readable() {
        output.note(format_args!("exported revision {revision}, {}", ByteSize(bytes)))?;
    }
    if format == Format::Json
        && let Some(advice) = format_advice(arguments, output.view)
    {
        output.note(format_args!("the export was written as NDJSON; {advice}"))?;
    }
    if prefix.is_empty() && !has_db_flag {
        warn_of_other_databases(output, connection.selected_database().unwrap_or_default().number(), &other_databases)?;
    }
    if prefix.is_empty()
        && connection.selection == Some(Selection::All)
        && let Some(warning) = libraries::export_warning(client)
    {
        output.warn(warning)?;
    }
    Ok(Exit::Ok)
}

/// Returns the error for an export whose prefix matches no key. A file name without -f is taken as a prefix, and the user must
/// not rely on the empty export as a backup.
pub(super) fn empty_export(prefix: &[u8], arguments: &Export) -> Failure {
    let result =
        if arguments.format == ExportFormat::Env { ", so nothing was written" } else { ": the export is empty" };
    let error = anyhow::anyhow!("no key starts with `{}`{result}", escape(prefix));

    let file_advice = arguments.file().is_none().then_some("to name the output file, use -f FILE");
    let hint = selection::pattern_advice(prefix).or(file_advice).map(str::to_owned);
    Failure { hint, ..Failure::new(Exit::Missing, error) }
}

/// Reports an exported file that has no keys, or is not compressed although its name says so.
pub(super) fn report_file(output: &mut Output, path: &Path, prefix: &[u8], is_empty: bool) -> io::Result<()> {
    let name = shell_quote(path.as_os_str().as_bytes());
    if is_empty {
        output.warn(format_args!("wrote an empty export to {name}, because {}", selection::no_match(prefix)))?;
    }

    let extension = path.extension().unwrap_or_default();
    if let Some((_, program)) = COMPRESSORS.iter().find(|(known, _)| extension.eq_ignore_ascii_case(known)) {
        output.note(format_args!(
            "note: {name} is not compressed; to compress it, omit -f and add `| {program} > {name}`"
        ))?;
    }
    Ok(())
}

/// Warns if other databases have keys, because without a prefix or --db the user may assume that the export contains all
/// databases.
pub(super) fn warn_of_other_databases(output: &mut Output, database: u8, others: &[u8]) -> io::Result<()> {
    if others.is_empty() {
        return Ok(());
    }

    let others: Vec<String> = others.iter().map(u8::to_string).collect();
    output.warn(format_args!(
        "this export contains only database {database}, but there are also keys in database {}: use --db all to export \
         every database",
        others.join(", ")
    ))
}

/// Explains how to get the format that the file name or `-o` suggests, if that format is not NDJSON.
fn format_advice(arguments: &Export, view: View) -> Option<&'static str> {
    let extension = arguments.file().and_then(|path| path.extension()).map(|text| text.to_ascii_lowercase());
    match extension.as_ref().and_then(|extension| extension.to_str()) {
        Some("resp") => return Some("to write Redis commands, add --format resp"),
        Some("rdb" | "aof") => return Some(TO_REDIS),
        Some("cbor") => return Some("to write CBOR, add --format cbor"),
        _ => {}
    }

    let named = arguments.file().and_then(|path| format_by_name(path.as_os_str().as_bytes()));
    match (named, view) {
        (Some(FileFormat::Env), _) => Some("to write a .env file, add --format env"),
        (Some(FileFormat::Csv | FileFormat::Tsv | FileFormat::Properties), _) | (_, View::Tsv | View::Table) => {
            Some("for a tab-separated table, use `kvcli get --prefix PREFIX -o tsv`")
        }
        _ => None,
    }
}

/// Returns the number of keys in the selected databases.
fn keys_in(stats: &StatsAnswer, selection: Option<Selection>) -> u64 {
    match selection.and_then(Selection::one).unwrap_or_default().number() {
        _ if selection == Some(Selection::All) => stats.keys,
        0 => stats.keys.saturating_sub(stats.databases.values().map(|database| database.keys).sum()),
        number => stats.databases.get(&number).map_or(0, |database| database.keys),
    }
}

fn copy(pieces: Exported, to: &mut dyn Write, mut on_piece: impl FnMut(&[u8])) -> Result<(), Failure> {
    for piece in pieces {
        let piece = piece.map_err(export_interrupted)?;
        to.write_all(&piece)?;
        on_piece(&piece);
    }
    Ok(to.flush()?)
}

/// Converts an error that occurs while an export is being downloaded.
pub(super) fn export_interrupted(error: Error) -> Failure {
    let hint = "the server aborts an export if it does not have enough memory to keep the revision being exported; \
                check the server log";
    Failure::from(error).hint(hint)
}

/// Writes a file atomically. An existing file is unchanged until the new file is complete.
pub(super) fn into_file<T>(
    output: &mut Output,
    path: &Path,
    write: impl FnOnce(&mut dyn Write) -> Result<T, Failure>,
) -> Result<T, Failure> {
    let path = expand(path)?;
    let failed = |error| {
        Failure::new(Exit::BadFile, anyhow::Error::new(error).context(format!("cannot write {}", path.display())))
    };

    let mut file = OutputFile::create(&path, Readers::Default).map_err(failed)?;
    let result = write(&mut file)?;
    if let Some(warning) = file.finish().map_err(failed)? {
        output.warn(warning)?;
    }
    Ok(result)
}

pub(super) fn bar(length: u64, figures: &str) -> ProgressBar {
    styled(ProgressBar::new(length), &bar_template(figures))
}

pub(super) fn bar_template(figures: &str) -> String {
    format!("{{wide_bar}} {figures}, {{eta}} left")
}

/// The progress template for transfers of unknown length.
pub(super) const SPINNER: &str = "{spinner} {bytes}, {bytes_per_sec}, {elapsed}";

pub(super) fn spinner() -> ProgressBar {
    styled(ProgressBar::no_length(), SPINNER)
}

pub(super) fn styled(progress: ProgressBar, template: &str) -> ProgressBar {
    progress.set_style(ProgressStyle::with_template(template).expect("the progress templates are valid"));
    progress.enable_steady_tick(TICK);
    progress
}

/// Prints a note if the server has a default TTL that the items of a file did not get.
pub(super) fn note_default_ttl(client: &Client, output: &mut Output, tally: &Tally) -> io::Result<()> {
    // The keys have been written, so a failure of this request must not fail the command.
    if let Some(note) = tally.default_ttl_note()
        && client.info().is_ok_and(|info| info.default_ttl_ms.is_some())
    {
        output.note(note)?;
    }
    Ok(())
}
