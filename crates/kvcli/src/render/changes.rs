//! Formats the events of `watch`, one line per event.

use std::io::{self, Write};

use kvd_client::{Key, MemberEdit, Revision, ValueType, WatchCommit, WatchEvent};
use kvd_types::{Database, Reason};
use serde_json::{Map, Value};

use super::members::edit_summary;
use super::{document, preview};
use crate::escape::escape;

/// Returns the REST API's name for the reason that a key was removed.
pub(crate) fn removal_name(reason: Reason) -> &'static str {
    match reason {
        Reason::Asked => "delete",
        Reason::Expired => "expire",
        Reason::Evicted => "evict",
    }
}

/// The line of one event in TSV or in columns.
pub(super) struct Row<'a> {
    pub(super) revision: Revision,
    pub(super) op: &'static str,
    pub(super) key: Option<&'a Key<'a>>,
    pub(super) detail: Detail<'a>,
}

/// The part of a [`Row`] that follows the key.
pub(super) enum Detail<'a> {
    None,
    Value(&'a [u8]),
    Edits(ValueType, &'a [MemberEdit]),
}

impl Row<'_> {
    /// Writes the revision, operation, key and value as TSV, omitting fields that do not apply.
    pub(super) fn write_tsv(&self, out: &mut impl Write) -> io::Result<()> {
        write!(out, "{}\t{}", self.revision, self.op)?;
        if let Some(key) = self.key {
            write!(out, "\t{}", escape(key.as_bytes()))?;
        }

        match self.detail {
            Detail::None => writeln!(out),
            Detail::Value(value) => writeln!(out, "\t{}", escape(value)),
            Detail::Edits(value_type, edits) => writeln!(out, "\t{value_type}\t{}", edit_summary(edits)),
        }
    }

    /// Writes the event in columns, truncated to the terminal width.
    pub(super) fn write_columns(&self, out: &mut impl Write, width: Option<u16>) -> io::Result<()> {
        let key = self.key.map(|key| escape(key.as_bytes())).unwrap_or_default();
        let detail = match self.detail {
            Detail::None => String::new(),
            Detail::Value(value) => format!(" = {}", preview(value)),
            Detail::Edits(value_type, edits) => format!(" ({value_type}) {}", edit_summary(edits)),
        };

        let line = format!("{:>10}  {:<6}  {key}{detail}", self.revision.to_string(), self.op);
        writeln!(out, "{}", cut(line.trim_end(), width))
    }
}

fn rows(commit: &WatchCommit) -> impl Iterator<Item = Row<'_>> {
    commit.events.iter().map(|event| {
        let detail = match event {
            WatchEvent::Set { value, .. } => Detail::Value(value),
            WatchEvent::Patched(patch) => Detail::Edits(patch.value_type, &patch.edits),
            _ => Detail::None,
        };
        Row { revision: commit.revision, op: event.op(), key: event.key(), detail }
    })
}

pub(crate) fn change_tsv(out: &mut impl Write, commit: &WatchCommit) -> io::Result<()> {
    rows(commit).try_for_each(|row| row.write_tsv(out))
}

pub(crate) fn change_columns(out: &mut impl Write, width: Option<u16>, commit: &WatchCommit) -> io::Result<()> {
    rows(commit).try_for_each(|row| row.write_columns(out, width))
}

fn cut(line: &str, width: Option<u16>) -> String {
    let Some(width) = width.map(usize::from) else { return line.to_owned() };
    if line.chars().count() <= width {
        return line.to_owned();
    }
    line.chars().take(width.saturating_sub(1)).chain(['…']).collect()
}

/// Writes the changed keys unescaped, one per line.
pub(crate) fn change_raw(out: &mut impl Write, commit: &WatchCommit) -> io::Result<()> {
    for key in commit.events.iter().filter_map(WatchEvent::key) {
        out.write_all(key.as_bytes())?;
        out.write_all(b"\n")?;
    }
    Ok(())
}

/// Writes one JSON line per event, including the revision of its commit.
pub(crate) fn change_lines(out: &mut impl Write, database: Database, commit: &WatchCommit) -> io::Result<()> {
    let whole: Map<String, Value> = serde_json::from_slice(&commit.to_json(database, false))?;
    let events = whole.get("events").and_then(Value::as_array).into_iter().flatten();
    for event in events {
        let mut fields = Map::from_iter([("revision".to_owned(), commit.revision.0.into())]);
        fields.extend(event.as_object().into_iter().flatten().map(|(name, value)| (name.clone(), value.clone())));
        document(out, &serde_json::to_vec(&fields)?)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use kvd_client::{Epoch, Etag};

    use super::*;
    use crate::render::shown;

    #[test]
    fn events_are_rendered_in_every_format() {
        let key = |key: &'static str| Key::new(key.as_bytes()).unwrap();
        let etag = Etag { epoch: Epoch(1), revision: Revision(57) };
        let set =
            WatchEvent::Set { key: key("a\tb"), etag, content_type: None, expires_at_ms: None, value: "x\ny".into() };
        let removed = WatchEvent::Removed { key: key("c"), reason: Reason::Expired };
        let commit = WatchCommit::new(Revision(57), vec![set, removed, WatchEvent::Cleared]);

        assert_eq!(shown(|out| change_tsv(out, &commit)), "57\tset\ta\\tb\tx\\ny\n57\texpire\tc\n57\tclear\n");
        assert_eq!(
            shown(|out| change_columns(out, None, &commit)),
            "        57  set     a\\tb = x\\ny\n        57  expire  c\n        57  clear\n"
        );
        assert_eq!(
            shown(|out| change_columns(out, Some(24), &commit)).lines().next().unwrap(),
            "        57  set     a\\t…"
        );
        assert_eq!(shown(|out| change_raw(out, &commit)), "a\tb\nc\n");

        let lines = shown(|out| change_lines(out, Database::ZERO, &commit));
        assert_eq!(lines.lines().count(), 3);
        assert_eq!(lines.lines().nth(1).unwrap(), r#"{"revision":57,"op":"expire","key":"c"}"#);
    }
}
