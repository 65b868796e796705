//! The `export` and `import` commands, including progress bars and the detection of truncated files.

use std::fs::{self, File};
use std::io::{self, BufRead as _, BufReader, IsTerminal as _, Read, Seek as _, SeekFrom, Write};
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;
use bytesize::ByteSize;
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use kvd_client::blocking::Exported;
use kvd_client::{Error, ExportOptions, StatsAnswer};
use kvd_files::{AtomicFile, expand};
use kvd_rest::body::{Format, Message as _};
use kvd_rest::database::Selection;
use kvd_rest::import::{END_BYTES, format_of, items_at_end};

use super::{Connect, Connection};
use crate::escape::escape;
use crate::exit::{Exit, Failure};
use crate::flags::{Export, ExportFormat, FileFormat, Import, ImportMode};
use crate::input::{
    FileOptions, Files, ImportSource, Partial, SkippedCounts, TAKE_REDIS_SNAPSHOT, TextReader, format_by_name,
    open_import,
};
use crate::render::{Output, View};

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
    let is_shown = arguments.file.is_none() && io::stdout().is_terminal();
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
    match &arguments.file {
        Some(path) => into_file(path, |file| copy(pieces, file, on_piece))?,
        None => copy(pieces, &mut output.out, on_piece)?,
    }
    progress.finish_and_clear();

    if arguments.file.is_none() && !prefix.is_empty() && items_at_end(format, &last) == Some(0) {
        return Err(no_key_with_prefix(&prefix));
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
    Ok(Exit::Ok)
}

/// Returns the error for an empty export to standard output. A file name without -f is taken as a prefix, and the user must
/// not rely on the empty export as a backup.
pub(super) fn no_key_with_prefix(prefix: &[u8]) -> Failure {
    let error = anyhow::anyhow!("no key starts with `{}`: the export is empty", escape(prefix));
    Failure::new(Exit::Missing, error).hint("to name the output file, use -f FILE")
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
    if arguments.file.as_ref().and_then(|path| path.extension()).is_some_and(|extension| extension == "resp") {
        return Some("to write Redis commands, add --format resp");
    }

    let named = arguments.file.as_ref().and_then(|path| format_by_name(path.as_os_str().as_bytes()));
    match (named, view) {
        (Some(FileFormat::Env), _) => Some("to write a .env file, add --format env"),
        (Some(FileFormat::Csv | FileFormat::Tsv), _) | (_, View::Tsv | View::Table) => {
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
    path: &Path,
    write: impl FnOnce(&mut dyn Write) -> Result<T, Failure>,
) -> Result<T, Failure> {
    let path = expand(path)?;
    let failed = |error| {
        Failure::new(Exit::BadFile, anyhow::Error::new(error).context(format!("cannot write {}", path.display())))
    };

    // Resolve symbolic links, so that the target is replaced and the link remains.
    let target = fs::canonicalize(&path).unwrap_or_else(|_| path.clone());
    if fs::metadata(&target).is_ok_and(|existing| !existing.is_file()) {
        // A pipe or device cannot be replaced by a rename, so write to it directly.
        return write(&mut File::options().write(true).open(&target).map_err(failed)?);
    }

    let mut draft = AtomicFile::new(&target).map_err(failed)?;
    let result = write(&mut draft)?;
    draft.replace().map_err(failed)?;
    Ok(result)
}

pub(super) fn import(
    connect: Connect<'_>,
    output: &mut Output,
    files: &mut Files,
    arguments: &Import,
) -> Result<Exit, Failure> {
    let source = source(&arguments.file, files)?;
    let name = source.name;
    let progress = ProgressBar::hidden();
    let text = Box::new(BufReader::new(TextReader::new(progress.wrap_read(source.reader))));
    let form = FileOptions { format: arguments.format, no_header: arguments.no_header };
    let path = arguments.file.as_os_str().as_bytes();

    let mut left_out = SkippedCounts::default();
    let partial = Partial::new(arguments.allow_partial);
    let imported = open_import(path, &name, text, form, arguments.database, &partial, files)?;
    let is_snapshot = matches!(&imported, ImportSource::Pairs(pairs) if pairs.is_snapshot);
    let has_all_databases = matches!(&imported, ImportSource::Pairs(pairs) if pairs.has_all_databases);
    let (format, parse_error, reader): (_, _, Box<dyn Read + Send>) = match imported {
        ImportSource::Pairs(pairs) => {
            left_out = pairs.left_out();
            (Format::Json, Some(pairs.parse_error()), Box::new(pairs))
        }
        ImportSource::Export(mut export) => {
            let first = export.fill_buf().ok().and_then(<[u8]>::first);
            let format = first.map_or(Format::Json, |first| format_of(*first));
            check_end(&name, format, source.last)?;
            (format, None, Box::new(export))
        }
    };
    output.notes(files)?;

    let connection = connect()?;
    if arguments.database.is_some() && connection.selection.is_some() && connection.selected_database().is_none() {
        return Err(Failure::usage("--database cannot be combined with --db all")
            .hint("use --db N to choose the destination database"));
    }
    if has_all_databases && let Some(target) = connection.selected_database() {
        return Err(Failure::usage(format!(
            "{name} may contain several databases: specify which one to import into database {target}"
        ))
        .hint("use --database N to select one, or --db all to import each into the database with the same number"));
    }
    if arguments.database.is_some() && !is_snapshot {
        output.note(format_args!(
            "--database is ignored, because {name} is not a Redis snapshot; use --db N to choose the destination database"
        ))?;
    }

    if output.shows_progress() {
        progress.set_draw_target(ProgressDrawTarget::stderr());
        match source.bytes {
            Some(bytes) => {
                progress.set_length(bytes);
                styled(progress.clone(), &bar_template("{bytes}/{total_bytes}, {bytes_per_sec}"));
            }
            None => drop(styled(progress.clone(), SPINNER)),
        }
    }

    let mode = match arguments.mode {
        ImportMode::Upsert => kvd_client::ImportMode::Upsert,
        ImportMode::Insert => kvd_client::ImportMode::Insert,
        ImportMode::Replace => kvd_client::ImportMode::Replace,
    };
    let import = kvd_client::Import { mode, skip: arguments.skip, format };
    let answer = connection.require_no_tx("an import")?.import(import, reader);
    progress.finish_and_clear();
    let answer = answer
        .map_err(|error| refused(error, &name, parse_error.and_then(|parse_error| parse_error.take()), is_snapshot))?;

    let is_empty = answer.items == 0;
    if let Some(missing) = partial.missing() {
        output.warn(missing)?;
    }
    if output.view.is_json() {
        output.json(&answer.encode(Format::Json, false))?;
    } else if output.view.is_human_readable() {
        let kvd_client::ImportAnswer { items, created, replaced, skipped, .. } = answer;
        output.note(format_args!("imported {items}: {created} new, {replaced} replaced, {skipped} skipped"))?;
    }

    if !left_out.is_empty() {
        let error = anyhow::anyhow!("{name}: skipped: {left_out}");
        let outcome = match arguments.database {
            Some(database) if is_empty => format!("nothing was imported from database {database}"),
            None if is_empty => "nothing was imported".to_owned(),
            _ => "everything else was imported".to_owned(),
        };
        let advice = if left_out.has_other_databases() {
            ". To import the keys of Redis database N into database M, use --database N --db M"
        } else {
            ""
        };
        let hint = format!("{outcome}{advice}");
        return Err(Failure::new(Exit::BadFile, error).hint(hint));
    }
    Ok(Exit::Ok)
}

/// Rejects a truncated export before it is sent. `last` is the end of the file, if available.
fn check_end(name: &str, format: Format, last: Option<Vec<u8>>) -> Result<(), Failure> {
    let Some(mut last) = last else { return Ok(()) };
    if format == Format::Json {
        // The trailer is ASCII, so dropping NUL bytes also decodes it from UTF-16.
        last.retain(|byte| *byte != 0);
    }
    if items_at_end(format, &last).is_some() {
        return Ok(());
    }
    let error = anyhow::anyhow!(
        "{name} lacks the final record of an export: the file is truncated or is not an \
         export"
    );
    Err(Failure::new(Exit::BadFile, error).hint("nothing was sent"))
}

/// A file to be imported.
struct Source {
    name: String,
    reader: Box<dyn Read + Send>,
    /// The file size in bytes, or `None` for a pipe. `last` holds the file's final bytes, and is also `None` for a
    /// pipe.
    bytes: Option<u64>,
    last: Option<Vec<u8>>,
}

fn source(path: &Path, files: &mut Files) -> Result<Source, Failure> {
    if path == Path::new("-") {
        files.take_stdin()?;
        return Ok(Source {
            name: "standard input".to_owned(),
            reader: Box::new(io::stdin()),
            bytes: None,
            last: None,
        });
    }

    let path = expand(path)?;
    if let Ok(entries) = fs::read_dir(&path) {
        let is_aof = entries.flatten().any(|entry| entry.file_name().as_bytes().ends_with(b".aof.manifest"));
        if is_aof {
            let error =
                anyhow::anyhow!("{}: this is a Redis append-only directory, which kvcli cannot read", path.display());
            return Err(Failure::new(Exit::BadFile, error).hint(TAKE_REDIS_SNAPSHOT));
        }
    }

    let open = || {
        let mut file = File::open(&path)?;
        let metadata = file.metadata()?;
        let mut end = None;
        if metadata.is_file() {
            let mut last = Vec::new();
            file.seek(SeekFrom::Start(metadata.len().saturating_sub(END_BYTES as u64)))?;
            file.read_to_end(&mut last)?;
            file.rewind()?;
            end = Some((metadata.len(), last));
        }
        Ok::<_, io::Error>((file, end))
    };
    let (file, end) = open()
        .with_context(|| format!("cannot read {}", path.display()))
        .map_err(|error| Failure::new(Exit::BadFile, error))?;
    let (bytes, last) = end.unzip();
    Ok(Source { name: path.display().to_string(), reader: Box::new(file), bytes, last })
}

/// Converts an import error to a failure that names the file and explains how to resume. A local parse error takes
/// precedence.
fn refused(error: Error, name: &str, parse_error: Option<Failure>, is_snapshot: bool) -> Failure {
    let has_parse_error = parse_error.is_some();
    let done = error.problem().and_then(kvd_client::Problem::items_done);
    let is_unknown = error.outcome_is_unknown();

    let failure = match (parse_error, error.problem().and_then(|problem| incomplete_collection(problem.detail()))) {
        (Some(failure), Some(state)) => {
            Failure { error: failure.error.map(|error| anyhow::anyhow!("{error:#}; {state}")), ..failure }
        }
        (Some(failure), None) => failure,
        (None, _) => Failure::from(error),
    };
    let failure = if failure.exit == Exit::Usage { failure.at(name) } else { failure };

    match done {
        Some(0) => failure,
        Some(done) if is_snapshot && has_parse_error => {
            let advice = failure.hint.clone().unwrap_or_else(|| TAKE_REDIS_SNAPSHOT.to_owned());
            failure.hint(format!("{advice}; keys imported before the error: {done}"))
        }
        // Another format would also have changed the items that are already imported.
        Some(done) if has_parse_error && failure.hint.as_ref().is_some_and(|hint| hint.contains("--format")) => {
            let advice = failure.hint.clone().unwrap_or_default();
            failure.hint(format!("{advice}; then import the whole file again. Keys imported before the error: {done}"))
        }
        Some(done) => {
            let advice = match &failure.hint {
                Some(hint) if has_parse_error => format!("{hint}; "),
                _ => String::new(),
            };
            failure.hint(format!("{advice}after fixing the error, continue with --skip {done}"))
        }
        None if is_unknown => failure.hint("run the import again; it is safe to repeat"),
        None => failure,
    }
}

/// Returns the part of an import error in which the server describes a collection that it has stored only in part.
fn incomplete_collection(detail: &str) -> Option<&str> {
    let openings = ["; the collection `", "; the incomplete collection `", "; delete the incomplete collection `"];
    let start = openings.iter().filter_map(|opening| detail.find(opening)).min()? + "; ".len();
    Some(&detail[start..detail.rfind("; items processed before").filter(|end| *end > start).unwrap_or(detail.len())])
}

pub(super) fn bar(length: u64, figures: &str) -> ProgressBar {
    styled(ProgressBar::new(length), &bar_template(figures))
}

fn bar_template(figures: &str) -> String {
    format!("{{wide_bar}} {figures}, {{eta}} left")
}

/// The progress template for transfers of unknown length.
const SPINNER: &str = "{spinner} {bytes}, {bytes_per_sec}, {elapsed}";

pub(super) fn spinner() -> ProgressBar {
    styled(ProgressBar::no_length(), SPINNER)
}

pub(super) fn styled(progress: ProgressBar, template: &str) -> ProgressBar {
    progress.set_style(ProgressStyle::with_template(template).expect("the progress templates are valid"));
    progress.enable_steady_tick(TICK);
    progress
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_what_the_server_says_about_an_incomplete_collection() {
        let state = "the collection `jobs` is incomplete until the import is resumed";
        for progress in ["", "; items processed before the error: 2; resume with skip=2"] {
            assert_eq!(incomplete_collection(&format!("the body is incomplete; {state}{progress}")), Some(state));
        }
        assert_eq!(incomplete_collection("the body is incomplete"), None);
    }
}
