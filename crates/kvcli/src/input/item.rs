//! The types and helpers that the readers of all file formats share.

use std::fmt::Display;
use std::io::BufRead;

use kvd_client::Set;
use kvd_rest::collections::Line;

use crate::exit::{Exit, Failure};
use crate::flags::FileFormat;

/// A key-value pair, with its position if it was read from a file.
#[derive(Debug)]
pub(super) struct Item {
    pub(super) set: Set<'static>,
    pub(super) location: Option<String>,
}

/// A stream of parsed pairs.
pub(super) type Items = Box<dyn Iterator<Item = Result<Item, Failure>> + Send>;

/// A record of an import.
#[derive(Debug)]
pub(crate) enum Record {
    String(Set<'static>),
    /// A line of a collection.
    Line(Line),
}

pub(crate) type Records = Box<dyn Iterator<Item = Result<Record, Failure>> + Send>;

/// The contents of a file, as a reader positioned at the start.
pub(crate) type Text = Box<dyn BufRead + Send>;

/// The error for invalid UTF-8, which usually comes from a spreadsheet that saved the file in a legacy encoding.
pub(super) const NOT_UTF8: &str = "this line is not UTF-8 (it may be Windows-1252): save the file as UTF-8";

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
        "env" | "envrc" => Some(FileFormat::Env),
        _ => file_name.starts_with(".env.").then_some(FileFormat::Env),
    }
}
