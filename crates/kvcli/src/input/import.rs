//! Converts tables and the files of other stores to kvd's export format during an import, so that the server needs to
//! parse only one format.

use std::io::{self, Cursor, Read};
use std::sync::{Arc, Mutex, PoisonError};

use kvd_client::Set;
use kvd_rest::body::{self, Format};
use kvd_types::{Command, Database};

use super::file::{self, Kind};
use super::item::{FileOptions, Items, Record, Records, Text, format_by_name};
use super::omitted::{Partial, SkippedCounts};
use super::reader::Input;
use super::tally::Tally;
use super::{Files, detect, rdb};
use crate::exit::Failure;
use crate::flags::FileFormat;

/// The size of the pairs that are read from a stream before the first of them is sent.
const READ_AHEAD_BYTES: usize = 256 << 10;

/// The input of an import.
pub(crate) enum ImportSource {
    /// An export file, which is sent unchanged.
    Export(Text),
    /// Another format, which is converted while it is sent.
    Pairs(ExportEncoder),
}

/// Detects the format of a file and returns a reader that yields it in the export format.
pub(crate) fn open_import(
    file: &str,
    source: impl Read + Send + 'static,
    form: FileOptions,
    database: Option<u64>,
    partial: &Partial,
    files: &mut Files,
) -> Result<ImportSource, Failure> {
    let tally = Tally::new(file);
    files.tally = tally.clone();
    let input = Input::new(file, source)?;

    // An empty file is more likely to be a failed export than a table without rows.
    let may_be_export = matches!(format_by_name(file.as_bytes()), None | Some(FileFormat::Json | FileFormat::Ndjson));
    let is_empty_export = input.head.is_empty() && form.format.is_none() && may_be_export;
    if let Some(fields) = detect::export_fields(&input.head, form).or(is_empty_export.then(Vec::new)) {
        if database.is_some() && fields.iter().any(|name| name == "all_databases") {
            return Err(Failure::usage(format!(
                "--database applies only to Redis snapshots, but {file} is a kvd export of all databases"
            ))
            .hint("import it into an empty server, then export one database from that server with --db N"));
        }
        return Ok(ImportSource::Export(input.into_text()));
    }

    if form.format.is_none() && rdb::is_rdb(&input.head) {
        tally.ignore_default_ttl();
        let left_out = SkippedCounts::default();
        let records = rdb::records(file.to_owned(), input.into_text(), database, left_out.clone(), partial.clone());
        return Ok(ImportSource::Pairs(ExportEncoder {
            left_out,
            has_all_databases: database.is_none(),
            is_snapshot: true,
            ..ExportEncoder::of_records(records, tally)
        }));
    }

    let (kind, items) = file::items(input, form, partial, files)?;
    if kind == Kind::Dump {
        tally.ignore_default_ttl();
    }
    let is_streamed = kind == Kind::Lines;
    let items = read_ahead(items, if is_streamed { READ_AHEAD_BYTES } else { usize::MAX })?;
    let records = items.map(|item| item.map(|item| Record::String(item.set)));
    Ok(ImportSource::Pairs(ExportEncoder { is_streamed, ..ExportEncoder::of_records(Box::new(records), tally) }))
}

/// Reads the first items, so that an error among them stops the import before it changes anything.
fn read_ahead(mut items: Items, bytes_max: usize) -> Result<Items, Failure> {
    let mut first_items = Vec::new();
    let mut bytes = 0;
    while bytes < bytes_max
        && let Some(item) = items.next().transpose()?
    {
        bytes += item.set.key.as_bytes().len() + item.set.value.len() + 1;
        first_items.push(Ok(item));
    }
    Ok(Box::new(first_items.into_iter().chain(items)))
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
    /// Whether the file has one pair per line, so that its later lines have not been checked yet.
    pub(crate) is_streamed: bool,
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
            is_streamed: false,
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

    /// Reads the remaining records without encoding them, and returns the first error.
    pub(crate) fn check(mut self) -> Result<(), Failure> {
        self.records.try_for_each(|record| record.map(drop))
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
