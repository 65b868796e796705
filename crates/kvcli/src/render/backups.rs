//! Formats the descriptions of backups.

use std::io::{self, Write};

use kvd_backup::{Entry, Id, Manifest, State};
use serde::Serialize;

use super::columns::{Column, align};
use super::units::bytes;
use crate::escape::escape;

/// The description of one backup. Only a complete backup has the optional fields.
#[derive(Serialize)]
pub(crate) struct BackupRow<'a> {
    id: &'a Id,
    state: &'static str,
    store: Option<&'a str>,
    revision: Option<u64>,
    keys: Option<u64>,
    bytes: Option<u64>,
    has_tokens: Option<bool>,
}

impl<'a> BackupRow<'a> {
    pub(crate) fn complete(manifest: &'a Manifest) -> BackupRow<'a> {
        BackupRow::new(&manifest.id, "complete", Some(manifest))
    }

    pub(crate) fn of(entry: &'a Entry) -> BackupRow<'a> {
        match &entry.state {
            State::Complete(manifest) => BackupRow::complete(manifest),
            State::Incomplete => BackupRow::new(&entry.id, "incomplete", None),
            State::Unreadable(_) => BackupRow::new(&entry.id, "unreadable", None),
        }
    }

    fn new(id: &'a Id, state: &'static str, manifest: Option<&'a Manifest>) -> BackupRow<'a> {
        BackupRow {
            id,
            state,
            store: manifest.map(|manifest| &*manifest.origin.store),
            revision: manifest.map(|manifest| manifest.origin.revision),
            keys: manifest.map(|manifest| manifest.keys),
            bytes: manifest.map(Manifest::bytes),
            has_tokens: manifest.map(|manifest| manifest.origin.tokens.is_some()),
        }
    }

    pub(crate) fn write_tsv(&self, out: &mut impl Write) -> io::Result<()> {
        writeln!(out, "{}", self.cells(|bytes| bytes.to_string()).join("\t"))
    }

    fn cells(&self, size: fn(u64) -> String) -> [String; 7] {
        let number = |number: Option<u64>| number.map(|number| number.to_string()).unwrap_or_default();
        [
            self.id.to_string(),
            self.state.to_owned(),
            escape(self.store.unwrap_or_default().as_bytes()),
            number(self.revision),
            number(self.keys),
            self.bytes.map(size).unwrap_or_default(),
            self.has_tokens.map_or("", |has| if has { "yes" } else { "no" }).to_owned(),
        ]
    }
}

/// Returns a table of backups, without a final newline.
pub(crate) fn backup_table(rows: &[BackupRow<'_>]) -> String {
    use Column::{Left, Right};
    let columns =
        [Left("id"), Left("state"), Left("store"), Right("revision"), Right("keys"), Right("size"), Left("tokens")];
    align(columns, &rows.iter().map(|row| row.cells(bytes)).collect::<Vec<_>>()).join("\n")
}
