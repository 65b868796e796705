//! Formats the results of `top --largest` and `top --prefixes`.

use std::io::{self, Write as _};
use std::ops::AddAssign;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::Serialize;
use serde_json::{Map, Value, json};

use super::columns::{Column, align};
use super::json::serialized;
use super::units::bytes;
use super::{Output, View, heading};
use crate::escape::escape_key;

/// The number and the size of some keys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub(crate) struct Usage {
    pub(crate) keys: u64,
    pub(crate) key_bytes: u64,
    pub(crate) value_bytes: u64,
}

impl Usage {
    pub(crate) fn bytes(self) -> u64 {
        self.key_bytes + self.value_bytes
    }
}

impl AddAssign for Usage {
    fn add_assign(&mut self, other: Usage) {
        self.keys += other.keys;
        self.key_bytes += other.key_bytes;
        self.value_bytes += other.value_bytes;
    }
}

/// A key, or a prefix with the sum of its keys.
#[derive(Debug)]
pub(crate) struct SizeRow {
    pub(crate) db: u8,
    pub(crate) name: Vec<u8>,
    pub(crate) usage: Usage,
}

/// The largest keys or prefixes of a scan.
#[derive(Debug)]
pub(crate) struct SizeReport<'r> {
    pub(crate) rows: &'r [SizeRow],
    /// The sum of all scanned keys, including the keys that are in no row.
    pub(crate) total: Usage,
    /// The scanned prefix if the rows are prefixes, or `None` if they are keys. The row with this name has the keys without
    /// a further delimiter.
    pub(crate) grouped_below: Option<&'r [u8]>,
    pub(crate) shows_database: bool,
}

impl SizeReport<'_> {
    pub(crate) fn write(&self, output: &mut Output) -> io::Result<()> {
        let out = &mut output.out;
        let mut rows = self.rows.iter();
        match output.view {
            View::Json => {
                let items: Vec<_> = rows.map(|row| self.json(row)).collect();
                serialized(out, &json!({ "items": items, "total": self.total }))
            }
            View::Ndjson => rows.try_for_each(|row| serialized(out, &self.json(row))),
            View::Human | View::Table if self.rows.is_empty() => Ok(()),
            View::Human | View::Table => {
                let lines = self.table();
                let style = heading(output.colour);
                writeln!(out, "{style}{}{style:#}\n{}", lines[0], lines[1..].join("\n"))
            }
            View::Piped | View::Tsv | View::Raw | View::Env => rows.try_for_each(|SizeRow { db, name, usage }| {
                writeln!(out, "{}\t{}\t{}\t{db}", escape_key(name), usage.bytes(), usage.keys)
            }),
        }
    }

    fn json(&self, SizeRow { db, name, usage }: &SizeRow) -> Map<String, Value> {
        let field = if self.grouped_below.is_some() { "prefix" } else { "key" };
        let name = match std::str::from_utf8(name) {
            Ok(text) => (field.to_owned(), text.into()),
            Err(_) => (format!("{field}_b64"), STANDARD.encode(name).into()),
        };
        let numbers = [("db", u64::from(*db)), ("bytes", usage.bytes()), ("value_bytes", usage.value_bytes)];
        let numbers = numbers.into_iter().chain(self.grouped_below.map(|_| ("keys", usage.keys)));
        [name].into_iter().chain(numbers.map(|(field, number)| (field.to_owned(), number.into()))).collect()
    }

    fn table(&self) -> Vec<String> {
        let cells = |SizeRow { db, name, usage }: &SizeRow| {
            let name = match escape_key(name) {
                text if self.grouped_below != Some(name) => text,
                text if text.is_empty() => "(keys without a delimiter)".to_owned(),
                text => format!("{text} (keys without a further delimiter)"),
            };
            [
                bytes(usage.bytes()),
                format!("{:.1}%", usage.bytes() as f64 * 100.0 / self.total.bytes().max(1) as f64),
                self.grouped_below.map(|_| usage.keys.to_string()).unwrap_or_default(),
                if self.shows_database { db.to_string() } else { String::new() },
                name,
            ]
        };

        let name = Column::Left(if self.grouped_below.is_some() { "prefix" } else { "key" });
        let columns = [Column::Right("size"), Column::Right("share"), Column::Right("keys"), Column::Right("db"), name];
        align(columns, &self.rows.iter().map(cells).collect::<Vec<_>>())
    }
}
