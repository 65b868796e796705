//! Formats the events of `watch`, one line per event.

use std::io::{self, Write};

use kvd_client::{Key, TypedCommit, WatchEvent};
use kvd_types::{Database, Reason};
use serde_json::{Map, Value};

use super::members::edit_summary;
use super::{document, preview};
use crate::escape::escape;

/// Returns the operation name and the key of an event.
fn named<'e>(event: &'e WatchEvent<'_>) -> (&'static str, Option<&'e Key<'e>>) {
    match event {
        WatchEvent::Set { key, .. } => ("set", Some(key)),
        WatchEvent::Removed { key, reason } => (removal_name(*reason), Some(key)),
        WatchEvent::Cleared => ("clear", None),
    }
}

/// Returns the REST API's name for the reason that a key was removed.
pub(crate) fn removal_name(reason: Reason) -> &'static str {
    match reason {
        Reason::Asked => "delete",
        Reason::Expired => "expire",
        Reason::Evicted => "evict",
    }
}

/// Writes the revision, operation, key and value as TSV, omitting fields that do not apply.
pub(crate) fn change_tsv(out: &mut impl Write, TypedCommit { commit, patches, .. }: &TypedCommit) -> io::Result<()> {
    for event in &commit.events {
        let (op, key) = named(event);
        write!(out, "{}\t{op}", commit.revision)?;
        if let Some(key) = key {
            write!(out, "\t{}", escape(key.as_bytes()))?;
        }
        if let WatchEvent::Set { value, .. } = event {
            write!(out, "\t{}", escape(value))?;
        }
        writeln!(out)?;
    }

    for patch in patches {
        let key = escape(patch.key.as_bytes());
        let edits = edit_summary(&patch.edits);
        writeln!(out, "{}\tpatch\t{key}\t{}\t{edits}", commit.revision, patch.value_type)?;
    }
    Ok(())
}

/// Writes the events in columns, truncated to the terminal width.
pub(crate) fn change_columns(
    out: &mut impl Write,
    width: Option<u16>,
    TypedCommit { commit, patches, .. }: &TypedCommit,
) -> io::Result<()> {
    for event in &commit.events {
        let (op, key) = named(event);
        let key = key.map(|key| escape(key.as_bytes())).unwrap_or_default();
        let mut line = format!("{:>10}  {op:<6}  {key}", commit.revision.to_string());
        if let WatchEvent::Set { value, .. } = event {
            line.push_str(" = ");
            line.push_str(&preview(value));
        }
        writeln!(out, "{}", cut(line.trim_end(), width))?;
    }

    for patch in patches {
        let key = escape(patch.key.as_bytes());
        let edits = edit_summary(&patch.edits);
        let line = format!("{:>10}  patch   {key} ({}) {edits}", commit.revision.to_string(), patch.value_type);
        writeln!(out, "{}", cut(line.trim_end(), width))?;
    }
    Ok(())
}

fn cut(line: &str, width: Option<u16>) -> String {
    let Some(width) = width.map(usize::from) else { return line.to_owned() };
    if line.chars().count() <= width {
        return line.to_owned();
    }
    line.chars().take(width.saturating_sub(1)).chain(['…']).collect()
}

/// Writes the changed keys unescaped, one per line.
pub(crate) fn change_raw(out: &mut impl Write, TypedCommit { commit, patches, .. }: &TypedCommit) -> io::Result<()> {
    for key in commit.events.iter().filter_map(|event| named(event).1).chain(patches.iter().map(|patch| &patch.key)) {
        out.write_all(key.as_bytes())?;
        out.write_all(b"\n")?;
    }
    Ok(())
}

/// Writes one JSON line per event, including the revision of its commit.
pub(crate) fn change_lines(out: &mut impl Write, database: Database, typed: &TypedCommit) -> io::Result<()> {
    let whole: Map<String, Value> = serde_json::from_slice(&typed.to_json(database))?;
    let events = whole.get("events").and_then(Value::as_array).into_iter().flatten();
    for event in events {
        let mut fields = Map::from_iter([("revision".to_owned(), typed.commit.revision.0.into())]);
        fields.extend(event.as_object().into_iter().flatten().map(|(name, value)| (name.clone(), value.clone())));
        document(out, &serde_json::to_vec(&fields)?)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use kvd_client::{Epoch, Etag, Revision, WatchCommit};
    use kvd_rest::body::{Format, Message as _};

    use super::*;
    use crate::render::shown;

    #[test]
    fn events_are_rendered_in_every_format() {
        let key = |key: &'static str| Key::new(key.as_bytes()).unwrap();
        let etag = Etag { epoch: Epoch(1), revision: Revision(57) };
        let set =
            WatchEvent::Set { key: key("a\tb"), etag, content_type: None, expires_at_ms: None, value: "x\ny".into() };
        let removed = WatchEvent::Removed { key: key("c"), reason: Reason::Expired };
        let commit = WatchCommit { revision: Revision(57), events: vec![set, removed, WatchEvent::Cleared] };
        let commit = TypedCommit::from_json(&commit.encode(Format::Json, false)).unwrap();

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
