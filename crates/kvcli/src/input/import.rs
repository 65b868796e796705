//! Converts tables and the files of other stores to kvd's export format during an import, so that the server needs to
//! parse only one format.

use std::io::{self, BufRead, Cursor, Read};
use std::sync::{Arc, Mutex, PoisonError};

use kvd_client::Set;
use kvd_rest::body::{self, Format};
use kvd_types::text::check_line_ends;
use kvd_types::{Command, Database};

use super::dumps::Dump;
use super::file::{env, line_parser, ndjson, object, properties};
use super::item::{FileOptions, Items, NOT_UTF8, Record, Records, Text, bad, format_by_name};
use super::json::check_syntax;
use super::omitted::{Partial, SkippedCounts};
use super::tally::Tally;
use super::{Files, detect, rdb, shell_quote};
use crate::exit::{Exit, Failure};
use crate::flags::FileFormat;

/// The number of bytes at the start of a file that are used to detect its format.
const HEAD_BYTES: u64 = 64 << 10;

/// The size of the largest JSON object whose properties are imported as keys.
const OBJECT_BYTES_MAX: u64 = 64 << 20;

/// The field that marks an export of all databases, and the number of leading bytes to search for it.
const ALL_DATABASES: (&[u8], usize) = (b"all_databases", 64);

/// The input of an import.
pub(crate) enum ImportSource {
    /// An export file, which is sent unchanged.
    Export(Text),
    /// Another format, which is converted while it is sent.
    Pairs(ExportEncoder),
}

/// Detects the format of a file and returns a reader that yields it in the export format.
pub(crate) fn open_import(
    path: &[u8],
    file: &str,
    mut text: Text,
    form: FileOptions,
    database: Option<u64>,
    partial: &Partial,
    files: &mut Files,
) -> Result<ImportSource, Failure> {
    let tally = Tally::new(file);
    files.tally = tally.clone();

    let mut head = Vec::new();
    let read_error =
        |error| Failure::new(Exit::BadFile, anyhow::Error::new(error).context(format!("cannot read {file}")));
    text.by_ref().take(HEAD_BYTES).read_to_end(&mut head).map_err(read_error)?;
    let is_whole = (head.len() as u64) < HEAD_BYTES;

    let first = head.split(|byte| *byte == b'\n').next().unwrap_or_default();
    let named = format_by_name(path);
    let is_named = form.format.is_some()
        || matches!(named, Some(FileFormat::Csv | FileFormat::Tsv | FileFormat::Env | FileFormat::Properties));
    let is_export = if head.is_empty() { !is_named } else { first.windows(10).any(|word| word == b"kvd_export") };
    let has_assignments =
        matches!(form.format.or(named), Some(FileFormat::Env | FileFormat::Properties)) && !first.starts_with(b"{");
    if is_export && !has_assignments && !matches!(form.format, Some(FileFormat::Csv | FileFormat::Tsv)) {
        let (mark, bytes) = ALL_DATABASES;
        if database.is_some() && head.windows(mark.len()).take(bytes).any(|word| word == mark) {
            return Err(Failure::usage(format!(
                "--database applies only to Redis snapshots, but {file} is a kvd export of all databases"
            ))
            .hint("import it into an empty server, then export one database from that server with --db N"));
        }
        return Ok(ImportSource::Export(Box::new(Cursor::new(head).chain(text))));
    }

    if form.format.is_none() && rdb::is_rdb(&head) {
        tally.ignore_default_ttl();
        let left_out = SkippedCounts::default();
        let records = rdb::records(
            file.to_owned(),
            Box::new(Cursor::new(head).chain(text)),
            database,
            left_out.clone(),
            partial.clone(),
        );
        return Ok(ImportSource::Pairs(ExportEncoder {
            left_out,
            has_all_databases: database.is_none(),
            is_snapshot: true,
            ..ExportEncoder::of_records(records, tally)
        }));
    }
    if form.format.is_none()
        && let Some(dump) = Dump::of(&head)
    {
        text.read_to_end(&mut head).map_err(read_error)?;
        tally.ignore_default_ttl();
        return Ok(pairs(dump.items(file, &head, partial, files)?, tally));
    }
    if form.format.is_none() {
        detect::reject_unsupported(file, &head)?;
    }

    // `head` holds only the start of a large file, so its last line may be truncated. Exclude that line from format
    // detection.
    let last_newline = if is_whole { None } else { head.iter().rposition(|byte| *byte == b'\n') };
    let whole_lines = last_newline.unwrap_or(head.len());
    let format = form.format.map_or_else(|| detect::format(path, &head[..whole_lines]), Ok)?;
    if format == FileFormat::Json || format == FileFormat::Ndjson && is_whole {
        // A longer document is truncated, so it is not a valid object.
        text.by_ref().take(OBJECT_BYTES_MAX).read_to_end(&mut head).map_err(read_error)?;
        if let Some(items) = object(file, &head, format, files)? {
            return Ok(pairs(Box::new(items.into_iter().map(Ok)), tally));
        }
    }

    let of_lines = match format {
        FileFormat::Env => {
            text.read_to_end(&mut head).map_err(read_error)?;
            return Ok(pairs(Box::new(env(file, &head, form, files)?.into_iter().map(Ok)), tally));
        }
        FileFormat::Properties => {
            text.read_to_end(&mut head).map_err(read_error)?;
            let items = properties(file, &head, form, files)?;
            return Ok(pairs(Box::new(items.into_iter().map(Ok)), tally));
        }
        FileFormat::Consul | FileFormat::Wrangler => {
            text.read_to_end(&mut head).map_err(read_error)?;
            let items = Dump::List(Some(format)).items(file, &head, partial, files)?;
            tally.ignore_default_ttl();
            return Ok(pairs(items, tally));
        }
        FileFormat::Cbor | FileFormat::Json => {
            if format == FileFormat::Json && (head.len() as u64) < OBJECT_BYTES_MAX {
                check_syntax(file, &head)?;
            }
            return Err(bad(file, "expected an export or a file with one pair per line, found a single document")
                .hint(format!("use `kvcli set --from {}` for a document that fits in one batch", shell_quote(path))));
        }
        FileFormat::Ndjson => {
            check_line_ends(&head).map_err(|error| bad(file, error))?;
            None
        }
        FileFormat::Csv | FileFormat::Tsv => Some(line_parser(file, &head, is_whole, form, format, files)?),
    };

    let text: Text = Box::new(Cursor::new(head).chain(text));
    let items = match of_lines {
        Some(items) => items(text),
        None => of_json(file.to_owned(), text, tally.clone()),
    };
    Ok(pairs(items, tally))
}

fn pairs(items: Items, tally: Tally) -> ImportSource {
    let records = items.map(|item| item.map(|item| Record::String(item.set)));
    ImportSource::Pairs(ExportEncoder::of_records(Box::new(records), tally))
}

fn of_json(file: String, text: Text, tally: Tally) -> Items {
    let lines = (1..).zip(text.split(b'\n'));
    Box::new(lines.flat_map(move |(number, line)| {
        let items = line.map_err(|error| bad(&file, error)).and_then(|line| match std::str::from_utf8(&line) {
            Ok(_) => ndjson(&file, number, &line, &tally),
            Err(_) => Err(bad(&format!("{file}:{number}"), NOT_UTF8)),
        });
        match items {
            Ok(items) => items.into_iter().map(Ok).collect(),
            Err(failure) => vec![Err(failure)],
        }
    }))
}

/// A reader that encodes key-value pairs in kvd's export format. After a parse error, the stream ends without the
/// trailer record, so the server imports the pairs before the error and reports how many it imported.
pub(crate) struct ExportEncoder {
    records: Records,
    /// The number of keys read so far, or `None` after the end of the stream.
    count: Option<u64>,
    line: Cursor<Vec<u8>>,
    parse_error: ParseErrorSlot,
    left_out: SkippedCounts,
    tally: Tally,
    /// Whether the import includes all databases of a Redis snapshot instead of one selected database.
    pub(crate) has_all_databases: bool,
    /// Whether the file is a Redis snapshot. Each snapshot lists its keys in a different order, so resuming with
    /// `--skip` on a new snapshot would miss keys.
    pub(crate) is_snapshot: bool,
}

/// A shared slot for the parse error that ended an import.
#[derive(Clone, Default)]
pub(crate) struct ParseErrorSlot(Arc<Mutex<Option<Failure>>>);

impl ParseErrorSlot {
    pub(crate) fn take(&self) -> Option<Failure> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).take()
    }
}

impl ExportEncoder {
    fn of_records(records: Records, tally: Tally) -> ExportEncoder {
        // Version 1 lets older servers import a file that turns out to have only strings.
        let line = Cursor::new(b"{\"kvd_export\":1,\"default_ttl\":true}\n".to_vec());
        ExportEncoder {
            records,
            count: Some(0),
            line,
            parse_error: ParseErrorSlot::default(),
            left_out: SkippedCounts::default(),
            tally,
            has_all_databases: false,
            is_snapshot: false,
        }
    }

    /// Returns a handle to the parse error, for use after the reader has been consumed.
    pub(crate) fn parse_error(&self) -> ParseErrorSlot {
        self.parse_error.clone()
    }

    /// Returns a handle to the counts of skipped entries.
    pub(crate) fn left_out(&self) -> SkippedCounts {
        self.left_out.clone()
    }

    fn next_line(&mut self) -> Option<Vec<u8>> {
        let count = self.count?;
        match self.records.next() {
            Some(Ok(Record::String(set))) => {
                self.tally.add(&set.key, set.ttl);
                self.count = Some(count + 1);
                Some(line(set))
            }
            Some(Ok(Record::Line(line))) => {
                if line.part == 0 {
                    self.tally.add(&line.key, line.ttl);
                }
                self.count = Some(count + u64::from(!line.has_more));
                Some([line.encode(Format::Json), b"\n".to_vec()].concat())
            }
            Some(Err(failure)) => {
                self.count = None;
                *self.parse_error.0.lock().unwrap_or_else(PoisonError::into_inner) = Some(failure);
                None
            }
            None => {
                self.count = None;
                Some(format!("{{\"end\":true,\"items\":{count}}}\n").into_bytes())
            }
        }
    }
}

impl Read for ExportEncoder {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        if self.line.position() == self.line.get_ref().len() as u64 {
            self.line = Cursor::new(self.next_line().unwrap_or_default());
        }
        self.line.read(into)
    }
}

/// Encodes a pair as an export record: an mset item with an optional `db` field.
fn line(set: Set<'static>) -> Vec<u8> {
    let start = match set.key.database() {
        Database::ZERO => "{".to_owned(),
        database => format!("{{\"db\":{database},"),
    };
    let request = body::encode_request(&Command::Set(set), Format::Json).expect("a set can be encoded as a batch");
    let item = request.body.strip_prefix(b"{\"items\":[{").and_then(|body| body.strip_suffix(b"]}"));
    [start.as_bytes(), item.expect("the body is a list with one item"), b"\n"].concat()
}
