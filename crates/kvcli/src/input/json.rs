//! Checks the syntax of JSON files, and names comments, which the parser reports only as unexpected characters.
//! Also joins the lines of wrapped base64.

use serde::de::IgnoredAny;

use super::item::{bad, is_comment};
use crate::exit::Failure;

const COMMENT: &str = "JSON does not allow comments, so remove the comment";

/// Rejects a document that is not JSON, whose fields would otherwise be reported first.
pub(super) fn check_syntax(file: &str, bytes: &[u8]) -> Result<(), Failure> {
    let Err(skipped) = serde_json::from_slice::<IgnoredAny>(bytes) else { return Ok(()) };

    // Skipping a value would report a trailing comma as a missing key or value.
    let error = serde_json::from_slice::<serde_json::Value>(bytes).err().unwrap_or(skipped);
    Err(bad(file, format!("{}{}", reason(bytes, &error), position(&error))))
}

/// Checks that a line is exactly one JSON value. The error contains the column and the reason.
pub(super) fn one_value(line: &[u8]) -> Result<(), String> {
    let checked = serde_json::from_slice::<IgnoredAny>(line);
    checked.map(drop).map_err(|error| format!("{}: {}", error.column(), reason(line, &error)))
}

/// Removes the escaped line breaks from the fields whose names end with `_b64`. Returns `None` if there are none. Spaces after
/// each string take their place, so that the positions in errors stay correct.
pub(super) fn join_base64_lines(json: &[u8]) -> Option<Vec<u8>> {
    // A quote inside a string has a backslash before it, so this text can only be the end of a string.
    const NAME_END: &str = "_b64\"";

    let mut rest = str::from_utf8(json).ok()?;
    let mut joined = String::new();
    while let Some(position) = rest.find(NAME_END) {
        let (before, after) = rest.split_at(position + NAME_END.len());
        joined.push_str(before);
        rest = after;

        let value = after.trim_start().strip_prefix(':').and_then(|value| value.trim_start().strip_prefix('"'));
        if let Some((wrapped, tail)) = value.and_then(|value| value.split_once('"')) {
            let field = &after[..after.len() - tail.len()];
            let shortened = field.replace(r"\n", "").replace(r"\r", "");
            if !wrapped.contains(r"\\") && !wrapped.ends_with('\\') {
                joined.push_str(&shortened);
                joined.push_str(&" ".repeat(field.len() - shortened.len()));
                rest = tail;
            }
        }
    }
    joined.push_str(rest);

    (joined.as_bytes() != json).then(|| joined.into_bytes())
}

/// Describes a syntax error in `bytes`, without its position.
fn reason(bytes: &[u8], error: &serde_json::Error) -> String {
    let message = error.to_string();
    let message = message.strip_suffix(&position(error)).unwrap_or(&message);

    let line = bytes.split(|byte| *byte == b'\n').nth(error.line().saturating_sub(1)).unwrap_or_default();
    let rest = line.get(error.column().saturating_sub(1)..).unwrap_or_default();
    let is_inside_string = message.contains("escape") || message.ends_with("while parsing a string");
    if !is_inside_string && (is_comment(rest) || rest.starts_with(b"/*")) {
        return COMMENT.to_owned();
    }
    format!("invalid JSON: {message}")
}

fn position(error: &serde_json::Error) -> String {
    format!(" at line {} column {}", error.line(), error.column())
}
