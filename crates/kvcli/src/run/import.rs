//! The `import` command, including the detection of truncated files.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Seek as _, SeekFrom};
use std::path::Path;

use anyhow::Context as _;
use indicatif::{ProgressBar, ProgressDrawTarget};
use kvd_client::Libraries;
use kvd_files::expand;
use kvd_rest::body::{Format, Message as _};
use kvd_rest::import::{END_BYTES, format_of, items_at_end};

use super::backup::advised;
use super::export_lines::{KeyLines, Renamed};
use super::files::{SPINNER, bar_template, note_default_ttl, styled};
use super::libraries::count_of_libraries;
use super::upload::ImportError;
use super::{Connect, count_of_keys, selection, upload};
use crate::exit::{Exit, Failure};
use crate::flags::{Import, ImportMode};
use crate::input::{
    self, Destination, FileOptions, Files, ImportSource, ParseErrorSlot, Partial, SkippedCounts, TAKE_REDIS_SNAPSHOT,
    TalliedExport, Tally, open_import,
};
use crate::render::Output;

/// A file of any supported format, which is read as an export.
pub(super) struct ImportFile {
    pub(super) name: String,
    reader: Box<dyn BufRead + Send>,
    format: Format,
    /// The size of the file, or `None` for a pipe.
    bytes: Option<u64>,
    /// Counts the bytes that have been read from the file. It is hidden at first.
    progress: ProgressBar,
    parse_error: ParseErrorSlot,
    left_out: SkippedCounts,
    tally: Tally,
    is_export: bool,
    is_snapshot: bool,
    has_all_databases: bool,
}

impl ImportFile {
    /// `database` selects one database of a Redis snapshot.
    pub(super) fn open(
        path: &Path,
        form: FileOptions,
        database: Option<u64>,
        partial: &Partial,
        files: &mut Files,
    ) -> Result<ImportFile, Failure> {
        let Source { name, reader, bytes, last } = source(path, files)?;
        let progress = ProgressBar::hidden();
        let open =
            |reader, files: &mut Files| open_import(&name, progress.wrap_read(reader), form, database, partial, files);

        let import = match open(reader, files)? {
            // A file that can be read twice is checked completely before anything is sent.
            ImportSource::Pairs(pairs) if pairs.is_streamed && bytes.is_some() => {
                pairs.check()?;
                progress.reset();
                open(source(path, files)?.reader, files)?
            }
            import => import,
        };

        Ok(match import {
            ImportSource::Pairs(pairs) => ImportFile {
                name,
                format: Format::Json,
                bytes,
                progress,
                parse_error: pairs.parse_error(),
                left_out: pairs.left_out(),
                tally: files.tally.clone(),
                is_export: false,
                is_snapshot: pairs.is_snapshot,
                has_all_databases: pairs.has_all_databases,
                reader: Box::new(BufReader::new(pairs)),
            },
            ImportSource::Export(mut export) => {
                let first = export.fill_buf().ok().and_then(<[u8]>::first);
                let format = first.map_or(Format::Json, |first| format_of(*first));
                check_end(&name, format, last)?;
                ImportFile {
                    name,
                    reader: export,
                    format,
                    bytes,
                    progress,
                    parse_error: ParseErrorSlot::default(),
                    left_out: SkippedCounts::default(),
                    tally: files.tally.clone(),
                    is_export: true,
                    is_snapshot: false,
                    has_all_databases: false,
                }
            }
        })
    }

    /// Passes the lines to `read` instead of a server. Returns the counts of the entries that kvd cannot store.
    pub(super) fn read_lines(
        self,
        read: impl FnOnce(&mut KeyLines<Box<dyn BufRead + Send>>) -> io::Result<()>,
    ) -> Result<SkippedCounts, Failure> {
        self.require_json()?;
        let result = read(&mut KeyLines::new(self.reader));
        self.progress.finish_and_clear();

        match (self.parse_error.take(), result) {
            (Some(failure), _) => Err(failure),
            (None, Err(error)) if error.kind() == io::ErrorKind::BrokenPipe => Err(error.into()),
            (None, Err(error)) => Err(Failure::new(Exit::BadFile, anyhow::Error::new(error).context(self.name))),
            (None, Ok(())) => Ok(self.left_out),
        }
    }

    fn require_json(&self) -> Result<(), Failure> {
        if self.format == Format::Json {
            return Ok(());
        }
        Err(Failure::usage(format!("{} is a CBOR export, which can only be imported as it is", self.name))
            .hint("export the keys again without --format cbor"))
    }

    /// Makes the tally cover the items after the first `skip`. Other formats than exports are counted as they are converted.
    fn count_items(mut self, skip: u64) -> ImportFile {
        self.tally.skip(skip);
        if self.is_export {
            self.reader = Box::new(BufReader::new(TalliedExport::new(self.reader, self.format, self.tally.clone())));
        }
        self
    }

    fn add_prefix(mut self, prefix: Vec<u8>) -> Result<ImportFile, Failure> {
        if !prefix.is_empty() {
            self.require_json()?;
            self.reader = Box::new(BufReader::new(Renamed::new(self.reader, 0, prefix)));
        }
        Ok(self)
    }

    fn show_progress(&self) {
        self.progress.set_draw_target(ProgressDrawTarget::stderr());
        match self.bytes {
            Some(bytes) => {
                self.progress.set_length(bytes);
                styled(self.progress.clone(), &bar_template("{bytes}/{total_bytes}, {bytes_per_sec}"));
            }
            None => drop(styled(self.progress.clone(), SPINNER)),
        }
    }
}

/// Prints the keys of the file.
fn dry_run(file: ImportFile, arguments: &Import, output: &mut Output) -> Result<Exit, Failure> {
    let mut count = 0;
    let mut libraries = 0;
    let name = file.name.clone();
    let tally = file.tally.clone();
    let left_out = file.read_lines(|lines| {
        while let Some(line) = lines.next()? {
            if line.is_first() {
                selection::print_key(output, &line.key, None)?;
                count += 1;
            }
        }
        libraries = lines.libraries;
        Ok(())
    })?;

    for warning in tally.warnings(Destination::ImportDryRun) {
        output.warn(warning)?;
    }
    output.note(format_args!(
        "{} would be sent, which the server can still reject or skip; nothing was sent",
        count_of_keys(count)
    ))?;
    libraries += take_libraries(&left_out, arguments).map_or(0, |libraries| libraries.sources.len());
    if libraries > 0 {
        output.note(format_args!("{} would be loaded", count_of_libraries(libraries)))?;
    }
    if !left_out.is_empty() {
        return Err(Failure::new(Exit::BadFile, anyhow::anyhow!("{name}: would skip: {left_out}")));
    }
    Ok(Exit::Ok)
}

/// Returns the libraries to load, if there are any. They affect all clients, so an import that is limited to a prefix, a database
/// or some of the keys skips them.
fn take_libraries(left_out: &SkippedCounts, arguments: &Import) -> Option<Libraries> {
    let is_whole =
        arguments.prefix.is_none() && arguments.database.is_none() && matches!(arguments.mode, ImportMode::Upsert);
    is_whole.then(|| left_out.take_libraries()).filter(|libraries| !libraries.is_empty())
}

pub(super) fn import(
    connect: Connect<'_>,
    output: &mut Output,
    files: &mut Files,
    arguments: &Import,
) -> Result<Exit, Failure> {
    let prefix = input::prefix(arguments.prefix.as_deref())?;
    let form = FileOptions { format: arguments.format, no_header: arguments.no_header };
    let partial = Partial::new(arguments.allow_partial);
    let file = ImportFile::open(&arguments.file, form, arguments.database, &partial, files)?;
    let file = file.count_items(arguments.skip).add_prefix(prefix)?;
    output.check_input(files)?;
    if arguments.dry_run {
        return dry_run(file, arguments, output);
    }

    let name = &file.name;
    let connection = connect()?;
    if arguments.database.is_some() && connection.selection.is_some() && connection.selected_database().is_none() {
        return Err(Failure::usage("--database cannot be combined with --db all")
            .hint("use --db N to choose the destination database"));
    }
    if file.has_all_databases
        && let Some(target) = connection.selected_database()
    {
        return Err(Failure::usage(format!(
            "{name} may contain several databases: specify which one to import into database {target}"
        ))
        .hint("use --database N to select one, or --db all to import each into the database with the same number"));
    }
    if arguments.database.is_some() && !file.is_snapshot {
        let warning = format!(
            "--database is ignored, because {name} is not a Redis snapshot; use --db N to choose the destination database"
        );
        let destination = connection.selected_database().unwrap_or_default();
        let is_destination = arguments.database == Some(destination.number().into());
        if is_destination { output.warn(warning)? } else { output.doubt([warning])? }
    }

    if output.shows_progress() {
        file.show_progress();
    }

    let mode = match arguments.mode {
        ImportMode::Upsert => kvd_client::ImportMode::Upsert,
        ImportMode::Insert => kvd_client::ImportMode::Insert,
        ImportMode::Replace => kvd_client::ImportMode::Replace,
    };
    let import = kvd_client::Import { mode, skip: arguments.skip, format: file.format };
    let client = &connection.client;
    // A regular file pauses only while the other databases of a snapshot are skipped.
    let answer = if file.bytes.is_none() || arguments.database.is_some() {
        upload::import(client, import, file.reader)
    } else {
        client.import(import, file.reader).map(|answer| (answer, output.revisions.take())).map_err(ImportError::from)
    };
    file.progress.finish_and_clear();
    let (answer, revisions) =
        answer.map_err(|error| refused(error, name, file.parse_error.take(), file.is_snapshot))?;

    let mut is_empty = answer.items == 0;
    if let Some(missing) = partial.missing() {
        output.warn(missing)?;
    }
    if output.view.is_json() {
        output.json_with_revisions(&answer.encode(Format::Json, false), &revisions)?;
    } else if output.view.is_human_readable() {
        let kvd_client::ImportAnswer { items, created, replaced, skipped, .. } = answer;
        output.note(format_args!("imported {items}: {created} new, {replaced} replaced, {skipped} skipped"))?;
    }

    let skipped = answer.skipped.saturating_sub(arguments.skip);
    for warning in file.tally.warnings(Destination::Import { mode, skipped }) {
        output.warn(warning)?;
    }
    note_default_ttl(client, output, &file.tally)?;

    let left_out = file.left_out;
    if let Some(libraries) = take_libraries(&left_out, arguments) {
        client
            .add_libraries(&libraries)
            .map_err(|failure| advised(failure, "the keys were imported, but not the function libraries"))?;
        is_empty = false;
        if output.view.is_human_readable() {
            output.note(format_args!("loaded {}", count_of_libraries(libraries.sources.len())))?;
        }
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
fn refused(import_error: ImportError, name: &str, parse_error: Option<Failure>, is_snapshot: bool) -> Failure {
    let error = &import_error.error;
    let has_parse_error = parse_error.is_some();
    let done = error.problem().and_then(kvd_client::Problem::items_done);
    let is_unknown = error.outcome_is_unknown();

    let failure = match (parse_error, error.problem().and_then(|problem| incomplete_collection(problem.detail()))) {
        (Some(failure), Some(state)) => {
            Failure { error: failure.error.map(|error| anyhow::anyhow!("{error:#}; {state}")), ..failure }
        }
        (Some(failure), None) => failure,
        (None, _) => Failure::from(import_error),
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
        None if is_unknown => failure.hint(
            "run the import again; it is safe to repeat. With --mode insert, it then names any incomplete collection, which you \
             must delete first",
        ),
        None => failure,
    }
}

/// Returns the part of an import error in which the server describes a collection that it has stored only in part.
fn incomplete_collection(detail: &str) -> Option<&str> {
    let openings = ["; the collection `", "; the incomplete collection `", "; delete the incomplete collection `"];
    let start = openings.iter().filter_map(|opening| detail.find(opening)).min()? + "; ".len();
    Some(&detail[start..detail.rfind("; items processed before").filter(|end| *end > start).unwrap_or(detail.len())])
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
