//! Formats the members of collections, and their edits in a watch.

use std::io::{self, Write};

use kvd_client::{Member, MemberEdit, MembersChanged};

use super::{View, document};
use crate::escape::escape;

/// The magnitude up to which the server formats a whole score as an integer.
const INTEGER_SCORE_MAX: f64 = (i64::MAX / 2) as f64;

/// Formats a score with the digits of the server's ZSCORE. The server uses an exponent for some scores, such as timestamps with
/// microseconds, which kvcli prints without one.
fn score_text(score: f64) -> String {
    if score.fract() == 0.0 && score.abs() <= INTEGER_SCORE_MAX {
        (score as i64).to_string()
    } else if (1e-6..1e21).contains(&score.abs()) {
        score.to_string()
    } else {
        format!("{score:e}")
    }
}

/// Returns the escaped columns of a member.
fn columns(member: &Member) -> Vec<String> {
    match member {
        Member::Value(value) => vec![escape(value)],
        Member::Field { field, value, .. } => vec![escape(field), escape(value)],
        Member::Scored { value, score } => vec![escape(value), score_text(*score)],
        Member::Entry { id, fields } => {
            let fields = fields.iter().flat_map(|(field, value)| [escape(field), escape(value)]);
            id.iter().map(ToString::to_string).chain(fields).collect()
        }
        other => vec![escape(&other.to_json())],
    }
}

/// Returns whether the columns of a member differ from its bytes. Every escape starts with a backslash.
pub(crate) fn needs_escapes(member: &Member) -> bool {
    columns(member).iter().any(|column| column.contains('\\'))
}

/// Writes a member on a line of its own. The raw format has only the unmodified value, or the columns of a stream's entry.
pub(crate) fn member_line(out: &mut impl Write, view: View, member: &Member) -> io::Result<()> {
    match (view, member) {
        (View::Json | View::Ndjson, _) => document(out, &member.to_json()),
        (View::Raw, Member::Value(value) | Member::Field { value, .. } | Member::Scored { value, .. }) => {
            document(out, value)
        }
        _ => writeln!(out, "{}", columns(member).join("\t")),
    }
}

/// Returns the result of a write to members: the sum of an increment, the ID of a stream's new entry, or the count.
pub(crate) fn member_change(changed: &MembersChanged) -> String {
    let sum = changed.members.first().and_then(|member| columns(member).pop());
    let id = changed.ids.first().map(ToString::to_string);
    sum.or(id).unwrap_or_else(|| changed.count.to_string())
}

/// Describes the edits of a patch in one escaped line, such as `put name Ada; remove email`.
pub(super) fn edit_summary(edits: &[MemberEdit]) -> String {
    let describe = |edit: &MemberEdit| {
        Some(match edit {
            MemberEdit::Put(member) => format!("put {}", columns(member).join(" ")),
            MemberEdit::Remove(name) => format!("remove {}", escape(name)),
            MemberEdit::Expire { field, expires_at_ms: Some(at_ms) } => format!("expire {} at {at_ms}", escape(field)),
            MemberEdit::Expire { field, .. } => format!("persist {}", escape(field)),
            MemberEdit::Insert { rank, value } => format!("insert {} at {rank}", escape(value)),
            MemberEdit::Cut { rank, count } => format!("cut {count} at {rank}"),
            _ => return None,
        })
    };
    edits.iter().filter_map(describe).collect::<Vec<_>>().join("; ")
}
