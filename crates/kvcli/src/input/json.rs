//! Checks the syntax of JSON files, and names comments, which the parser reports only as unexpected characters.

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
