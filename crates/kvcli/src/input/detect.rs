//! Recognizes exports, and detects the format of other files from their names and their first lines.

use std::collections::BTreeMap;

use kvd_types::text::lines;
use minicbor::Decoder;
use serde::de::IgnoredAny;

use super::item::{FileOptions, bad, format_by_name, is_comment};
use crate::exit::Failure;
use crate::flags::FileFormat;
use crate::{dotenv, spreadsheet};

/// The tag that can mark a file as CBOR.
const CBOR_TAG: &[u8] = b"\xd9\xd9\xf7";

/// Returns whether the file starts with a CBOR map. No UTF-8 text starts with these bytes.
pub(super) fn is_cbor(head: &[u8]) -> bool {
    matches!(head.strip_prefix(CBOR_TAG).unwrap_or(head), [0xa0..=0xbf, ..])
}

/// Returns the names in a line that is one JSON object.
pub(super) fn json_fields(line: &[u8]) -> Option<Vec<String>> {
    serde_json::from_slice::<BTreeMap<String, IgnoredAny>>(line).ok().map(|fields| fields.into_keys().collect())
}

/// Returns the names in the CBOR map at the start of `head`, which may be truncated.
fn cbor_fields(head: &[u8]) -> Option<Vec<String>> {
    let mut decoder = Decoder::new(head.strip_prefix(CBOR_TAG).unwrap_or(head));
    let count = decoder.map().ok()?.unwrap_or(u64::MAX);
    let next_name = |index| {
        if index > 0 {
            decoder.skip().ok()?;
        }
        decoder.str().ok().map(str::to_owned)
    };
    Some((0..count).map_while(next_name).collect())
}

/// Returns the names in the first record, if the file is an export.
pub(super) fn export_fields(head: &[u8], options: FileOptions) -> Option<Vec<String>> {
    let fields = match options.format {
        None | Some(FileFormat::Cbor) if is_cbor(head) => cbor_fields(head),
        None | Some(FileFormat::Json | FileFormat::Ndjson) => json_fields(lines(head.trim_ascii_start()).next()?),
        _ => None,
    };
    fields.filter(|fields| fields.iter().any(|name| name == "kvd_export"))
}

/// Returns the lines that are neither blank nor comments.
pub(super) fn data_lines(head: &[u8]) -> impl Iterator<Item = &[u8]> {
    lines(head).filter(|line| !line.trim_ascii().is_empty() && !is_comment(line))
}

/// Detects the format of a text file that starts with `head`. Fails if two formats fit.
pub(super) fn format(file: &str, head: &[u8], no_header: bool) -> Result<FileFormat, Failure> {
    // A line with a tab is a row, even if its key starts like a comment or like JSON.
    let first = lines(head).find(|line| !line.trim_ascii().is_empty()).unwrap_or_default();
    let is_row = first.contains(&b'\t') && json_fields(first).is_none();
    let data = if is_row { first } else { data_lines(head).next().unwrap_or(first) };

    let table = || if !no_header && has_tsv_header(first) { FileFormat::Csv } else { FileFormat::Tsv };
    let is_object =
        head.trim_ascii_start().strip_prefix(b"{").is_some_and(|rest| rest.trim_ascii_start().starts_with(b"\""));
    match format_by_name(file.as_bytes()) {
        Some(FileFormat::Tsv) => return Ok(table()),
        Some(FileFormat::Env | FileFormat::Properties) if is_object => return Ok(FileFormat::Json),
        Some(format) => return Ok(format),
        None => {}
    }

    let data = String::from_utf8_lossy(data);
    let is_assignment = |line: &[u8]| dotenv::split_name(&String::from_utf8_lossy(line)).is_some();
    let has_separator = |line: &[u8]| line.iter().any(|byte| b",;\t".contains(byte));
    if data.starts_with("sep=") && data.len() == "sep=,".len() && has_separator(data.as_bytes()) {
        Ok(FileFormat::Csv)
    } else if is_quoted_assignment(&data) || is_assignment(data.as_bytes()) && !data_lines(head).all(has_separator) {
        reject_properties(file, head).map(|()| FileFormat::Env)
    } else if is_row {
        Ok(table())
    } else if data.trim_start().starts_with(['{', '[']) {
        Ok(FileFormat::Json)
    } else if is_assignment(data.as_bytes()) && data_lines(head).all(is_assignment) {
        Err(bad(file, "cannot determine whether this is a .env file or CSV")
            .hint("use --format env if each key ends at the =, or --format csv if it ends at the comma or semicolon"))
    } else if data.is_empty() || has_separator(data.as_bytes()) {
        Ok(FileFormat::Csv)
    } else {
        Err(bad(file, "cannot determine the format, because the first line is not a key with a value").hint(
            "remove any title, or add --format. If the file has Redis commands, load it with `redis-cli --pipe < FILE`",
        ))
    }
}

/// Returns whether the first line shows that a file with tabs comes from a spreadsheet.
fn has_tsv_header(line: &[u8]) -> bool {
    let line = String::from_utf8_lossy(line);
    let cells: Vec<&str> = line.split('\t').collect();
    line == "sep=\t" || spreadsheet::is_header(&cells)
}

/// Whether the line is an assignment whose value is in quotes, which may close on a later line.
fn is_quoted_assignment(line: &str) -> bool {
    let Some((_, value)) = dotenv::split_name(line) else { return false };
    let Some(quote) = value.chars().next().filter(|c| matches!(c, '\'' | '"')) else { return false };
    !value[1..].contains(quote) || dotenv::parse(line).all(|entry| entry.is_ok())
}

/// Rejects assignments that Java would read differently, if a dot in the name shows that they are not shell variables.
fn reject_properties(file: &str, head: &[u8]) -> Result<(), Failure> {
    let differs = |(name, value): (&str, &str)| name.contains('.') && value.contains(['\\', '"', '\'', '#']);
    if data_lines(head).any(|line| dotenv::split_name(&String::from_utf8_lossy(line)).is_some_and(differs)) {
        return Err(bad(file, "cannot determine whether this is a .env file or a Java properties file")
            .hint("use --format env or --format properties"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_the_format_by_name_then_by_content() {
        use FileFormat::{Csv, Env, Json, Ndjson, Tsv};
        for (path, text, expected) in [
            ("dir/.env", "HOSTS=a,b\n", Some(Env)),
            (".env.local", "HOSTS=a,b\n", Some(Env)),
            (".env.csv", "HOSTS=a,b\n", Some(Csv)),
            ("-", "HOSTS=a,b\n", None),
            ("-", "# a, b\nHOSTS=a,b\nPORT=1\n", Some(Env)),
            ("-", "HOSTS='a,\tb'\n", Some(Env)),
            ("-", "a=b,1\nc,2\n", Some(Csv)),
            ("-", "sep=;\na;1\n", Some(Csv)),
            ("-", "a=b\t1\n", Some(Tsv)),
            ("-", "a=\"b\"\t1\n", Some(Tsv)),
            ("-", "#a\t1\n{b}\t2\n", Some(Tsv)),
            ("-", "[{u7}]\t1\n", Some(Tsv)),
            ("-", "{\"a\":\t1}\n", Some(Json)),
            ("-", "# exported, by hand\n{\"key\":\"a\",\"value\":\"1\"}\n", Some(Json)),
            ("a.jsonl", "exported, by hand\n", Some(Ndjson)),
        ] {
            assert_eq!(format(path, text.as_bytes(), false).ok(), expected, "{path}: {text:?}");
        }
    }
}
