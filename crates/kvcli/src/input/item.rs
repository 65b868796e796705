//! The types and helpers that the readers of all file formats share.

use std::fmt::Display;
use std::io::{self, BufRead};

use kvd_client::Set;
use kvd_rest::body::{self, Format};
use kvd_rest::collections::Line;
use kvd_types::text::NotText;
use kvd_types::{Command, Key, Ttl};

use crate::exit::{Exit, Failure};
use crate::flags::FileFormat;

/// The command-line options that control how a file is parsed.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct FileOptions {
    pub(crate) format: Option<FileFormat>,
    /// Whether to treat the first CSV line as data even if it looks like a header.
    pub(crate) no_header: bool,
}

/// A key-value pair, with its position if it was read from a file.
#[derive(Debug)]
pub(super) struct Item {
    pub(super) set: Set<'static>,
    pub(super) location: Option<String>,
}

/// A stream of parsed pairs.
pub(super) type Items = Box<dyn Iterator<Item = Result<Item, Failure>> + Send>;

/// A record of an import or an export.
#[derive(Debug)]
pub(crate) enum Record {
    String(Set<'static>),
    /// A line of a collection.
    Line(Line),
}

impl Record {
    /// Decodes a line of an NDJSON export as an import does. Returns `None` for the trailer.
    pub(crate) fn decode(line: &[u8]) -> io::Result<Option<Record>> {
        let record = body::decode_record(Format::Json, line, 0, Ttl::None)
            .map_err(|problem| io::Error::other(problem.detail().to_owned()))?;
        let no_value = || io::Error::other("expected the value of a key, found a change record");

        match record {
            body::Record::Item(set) => Ok(Some(Record::String(set.into_owned()))),
            body::Record::Line(line) => Ok(Some(Record::Line(line))),
            body::Record::End(_) => Ok(None),
            body::Record::Change(Command::Transaction(change)) => match &change.commands[..] {
                [Command::Set(set)] => Ok(Some(Record::String(set.clone()))),
                _ => Err(no_value()),
            },
            _ => Err(no_value()),
        }
    }

    pub(crate) fn key(&self) -> &Key<'static> {
        match self {
            Record::String(set) => &set.key,
            Record::Line(line) => &line.key,
        }
    }

    /// Returns the key's expiry in Unix milliseconds, if the record has an absolute expiry.
    pub(crate) fn expires_at_ms(&self) -> Option<u64> {
        match self {
            Record::String(Set { ttl: Ttl::At(at_ms), .. }) | Record::Line(Line { ttl: Ttl::At(at_ms), .. }) => {
                Some(*at_ms)
            }
            _ => None,
        }
    }

    /// Returns whether this is the last record of its key.
    pub(crate) fn is_last(&self) -> bool {
        !matches!(self, Record::Line(line) if line.has_more)
    }
}

pub(crate) type Records = Box<dyn Iterator<Item = Result<Record, Failure>> + Send>;

/// The contents of a file, as a reader positioned at the start.
pub(crate) type Text = Box<dyn BufRead + Send>;

/// The error for invalid UTF-8, which usually comes from a spreadsheet that saved the file in a legacy encoding.
pub(super) const NOT_UTF8: &str = "this line is not UTF-8 (it may be Windows-1252): save the file as UTF-8";

/// The name of `-` in messages.
pub(super) const STANDARD_INPUT: &str = "standard input";

/// Checks that the bytes at `location` are text.
pub(super) fn line_text(location: &str, bytes: Vec<u8>) -> Result<String, Failure> {
    if bytes.contains(&0) {
        return Err(bad(location, NotText::Nul));
    }
    String::from_utf8(bytes).map_err(|_| bad(location, NOT_UTF8))
}

pub(super) fn too_long(location: &str, what: &str, bytes_max: usize) -> Failure {
    bad(location, format!("this {what} has reached the limit of {} MiB", bytes_max >> 20))
}

/// Creates the error for a row that is probably not data.
pub(super) fn heading(location: &str) -> Failure {
    bad(location, "this line looks like a title or a header").hint(
        "remove it, or add --no-header to store it as a pair. A header must be the first line, with the columns `key` and \
         `value`, and may need --format csv",
    )
}

/// Creates an error for invalid input at `location`, such as `FILE:LINE`.
pub(super) fn bad(location: &str, reason: impl Display) -> Failure {
    Failure::new(Exit::BadFile, anyhow::anyhow!("{location}: {reason}"))
}

/// Whether a line looks like a comment.
pub(super) fn is_comment(line: &[u8]) -> bool {
    let line = line.trim_ascii_start();
    line.starts_with(b"#") || line.starts_with(b"//")
}

/// Returns the format that the file name implies.
pub(crate) fn format_by_name(path: &[u8]) -> Option<FileFormat> {
    let path = String::from_utf8_lossy(path).to_ascii_lowercase();
    let file_name = path.rsplit('/').next().unwrap_or_default();
    match file_name.rsplit_once('.')?.1 {
        "tsv" => Some(FileFormat::Tsv),
        "csv" => Some(FileFormat::Csv),
        "json" => Some(FileFormat::Json),
        "jsonl" | "ndjson" => Some(FileFormat::Ndjson),
        "properties" => Some(FileFormat::Properties),
        "env" | "envrc" => Some(FileFormat::Env),
        _ => file_name.starts_with(".env.").then_some(FileFormat::Env),
    }
}
