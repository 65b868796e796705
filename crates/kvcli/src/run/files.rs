//! The `export` command, and the progress bars and notes of transfers.

use std::io::{self, IsTerminal as _, Write};
use std::os::unix::ffi::OsStrExt as _;
use std::time::Duration;

use bytesize::ByteSize;
use indicatif::{ProgressBar, ProgressStyle};
use kvd_client::blocking::Client;
use kvd_client::{Error, ExportOptions, Libraries, StatsAnswer, StatusCode};
use kvd_files::{OutputFile, Readers, expand};
use kvd_rest::body::Format;
use kvd_rest::import::{END_BYTES, items_at_end};
use kvd_types::Database;

use super::{Connection, selection};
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
    prefix: &[u8],
    arguments: &Export,
) -> Result<Exit, Failure> {
    if arguments.strip_prefix {
        return Err(Failure::usage("--strip-prefix works only with --format env"));
    }
    let format = if arguments.format == ExportFormat::Cbor { Format::Cbor } else { Format::Json };
    let is_shown = arguments.file().is_none() && io::stdout().is_terminal();
    if format == Format::Cbor && is_shown {
        return Err(
            Failure::usage("cannot write binary CBOR to a terminal").hint("use -f FILE, or redirect the output")
        );
    }
    let advice = format_advice(arguments, output.view).filter(|_| format == Format::Json);
    output.doubt(advice.map(|advice| format!("the export's format is NDJSON; {advice}")))?;

    let (client, libraries) = source(connection, prefix)?;
    let progress = if !output.shows_progress() || is_shown {
        ProgressBar::hidden()
    } else if prefix.is_empty() && format == Format::Json {
        // A full NDJSON export has about one line per key, so its total is known from the statistics.
        bar(keys_in(&client.stats()?, connection.selected_database()), "{pos}/{len} keys, {per_sec}")
    } else {
        spinner()
    };

    let options = ExportOptions {
        prefix: prefix.to_vec(),
        sorted: !arguments.unsorted,
        format,
        libraries: !libraries.is_empty(),
    };
    let pieces = client.export(options).map_err(export_refused)?;
    let revision = pieces.revision();

    let is_counted_in_lines = progress.length().is_some();
    let written = write_export(output, arguments, |destination| {
        let mut bytes = 0;
        let mut last = Vec::new();
        for piece in pieces {
            let piece = piece.map_err(export_interrupted)?;
            destination.write_all(&piece)?;

            bytes += piece.len() as u64;
            last.extend_from_slice(&piece[piece.len().saturating_sub(END_BYTES)..]);
            last.drain(..last.len().saturating_sub(END_BYTES));
            let lines = || piece.iter().filter(|byte| **byte == b'\n').count() as u64;
            progress.inc(if is_counted_in_lines { lines() } else { piece.len() as u64 });
        }

        if items_at_end(format, &last) == Some(0) && libraries.is_empty() {
            allow_empty(prefix, arguments)?;
        }
        Ok(bytes)
    });
    progress.finish_and_clear();

    let bytes = written?;
    if output.view.is_human_readable() {
        output.note(format_args!("exported revision {revision}, {}", ByteSize(bytes)))?;
    }
    Ok(Exit::Ok)
}

/// Returns the client for an export, and the libraries that belong in it. Without a prefix or a database, an export has the whole
/// store.
pub(super) fn source(connection: &Connection, prefix: &[u8]) -> Result<(Client, Libraries), Failure> {
    let client = &connection.client;
    if !prefix.is_empty() || connection.selected_database().is_some() {
        return Ok((client.clone(), Libraries::default()));
    }
    Ok((client.all_databases(), client.libraries().map_err(export_refused)?))
}

/// Converts an error that occurs before an export starts.
pub(super) fn export_refused(error: Error) -> Failure {
    let hint = match error.status() {
        Some(StatusCode::FORBIDDEN) => {
            "to export only the keys that you may read, add --db N or a PREFIX; `kvcli whoami` shows your permissions"
        }
        // A server of version 0.6 cannot export libraries. Delete this arm in 0.8.
        Some(StatusCode::BAD_REQUEST) if error.to_string().contains("libraries") => {
            "to export function libraries, upgrade the server, or use `kvcli backup create`; for only the keys, add --db N"
        }
        _ => return error.into(),
    };
    Failure::from(error).hint(hint)
}

/// Fails if an export that has turned out to be empty has a prefix, or would replace a file's contents. A file name without -f is
/// taken as a prefix, and the user must not rely on that export as a backup.
pub(super) fn allow_empty(prefix: &[u8], arguments: &Export) -> Result<(), Failure> {
    let path = arguments.file().map(expand).transpose()?;
    let has_contents =
        path.as_ref().is_some_and(|path| path.metadata().is_ok_and(|file| file.is_file() && file.len() > 0));
    if prefix.is_empty() && !has_contents {
        return Ok(());
    }

    let cause = if prefix.is_empty() {
        "there are no keys".to_owned()
    } else {
        format!("no key starts with `{}`", escape(prefix))
    };
    let (result, advice) = match path {
        Some(_) if prefix.is_empty() => {
            ("nothing was written", Some("to write an empty export, remove the file first"))
        }
        Some(_) => ("nothing was written", None),
        None => ("the export is empty", Some("to name the output file, use -f FILE")),
    };
    let hint = selection::pattern_advice(prefix).or(advice).map(str::to_owned);
    Err(Failure { hint, ..Failure::new(Exit::Missing, anyhow::anyhow!("{cause}, so {result}")) })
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

/// Returns the number of keys in a database, or in all of them.
fn keys_in(stats: &StatsAnswer, database: Option<Database>) -> u64 {
    match database.map(Database::number) {
        None => stats.keys,
        Some(0) => stats.keys.saturating_sub(stats.databases.values().map(|database| database.keys).sum()),
        Some(number) => stats.databases.get(&number).map_or(0, |database| database.keys),
    }
}

/// Converts an error that occurs while an export is being downloaded.
pub(super) fn export_interrupted(error: Error) -> Failure {
    let hint = "the server aborts an export if it does not have enough memory to keep the revision being exported; \
                check the server log";
    Failure::from(error).hint(hint)
}

/// Writes an export to standard output, or atomically to its file. An existing file is unchanged unless `write` succeeds.
pub(super) fn write_export<T>(
    output: &mut Output,
    arguments: &Export,
    write: impl FnOnce(&mut dyn Write) -> Result<T, Failure>,
) -> Result<T, Failure> {
    let Some(path) = arguments.file() else { return write(&mut output.out) };
    let extension = path.extension().unwrap_or_default();
    if let Some((_, program)) = COMPRESSORS.iter().find(|(known, _)| extension.eq_ignore_ascii_case(known)) {
        let name = shell_quote(path.as_os_str().as_bytes());
        let doubt = format!("an export is not compressed; to compress it, omit -f and add `| {program} > {name}`");
        output.doubt([doubt])?;
    }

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
