//! Reads a file of pairs for `set --from`, and selects the reader for its format. JSON and CBOR files are `/v1/mset` bodies,
//! and are parsed by the same code as on the server. Every error names its position in the file.

use std::borrow::Cow;
use std::collections::{BTreeMap, HashSet};
use std::io::Cursor;

use kvd_client::{ItemProblem, Set};
use kvd_rest::body::{Format, decode_mset};
use kvd_rest::problem::Problem;
use kvd_types::text::{self, lines};
use serde_json::value::RawValue;

use super::dumps::Dump;
use super::item::{FileOptions, Item, Items, Text, bad, format_by_name, is_comment};
use super::json::{check_syntax, join_base64_lines, one_value};
use super::omitted::Partial;
use super::properties::Properties;
use super::tally::Tally;
use super::{Files, csv, detect, java_properties, key, name, rdb, shell_quote, tsv};
use crate::dotenv;
use crate::exit::{Exit, Failure};
use crate::flags::FileFormat;
use crate::header;

const READ_AS_PRINTED: &str =
    "quotes and backslashes are read as `kvcli get` prints them; use --format csv for a file from a spreadsheet";

/// Reads all pairs of a file.
pub(super) fn read(path: &[u8], files: &mut Files, options: FileOptions) -> Result<Vec<Item>, Failure> {
    let file = name(path);
    let bytes = files.read(path)?;

    if options.format.is_none() && format_by_name(path) == Some(FileFormat::Tsv) && tsv::is_written_by_get(&bytes) {
        files.notes.extend(tsv::is_ambiguous(&bytes).then(|| format!("{file}: {READ_AS_PRINTED}")));
        if !options.no_header {
            files.notes.extend(header::warning(&file, &bytes, b'\t'));
        }
        return tsv::items(file, &bytes[..], true).collect();
    }

    let is_cbor = match options.format {
        Some(format) => format == FileFormat::Cbor,
        None => matches!(detect::format(path, &bytes), Ok(FileFormat::Cbor)),
    };
    if is_cbor {
        return body(&file, &bytes, Format::Cbor);
    }

    let text = text::decode(&bytes).map_err(|error| bad(&file, error))?;
    let import_only =
        |kind| bad(&file, format!("this is {kind}")).hint(format!("use `kvcli import {}` instead", shell_quote(path)));
    if options.format.is_none() {
        detect::reject_unsupported(&file, &text)?;
        if rdb::is_rdb(&text) {
            return Err(import_only("a Redis snapshot"));
        }
        if Dump::of(&text).is_some() {
            return Err(import_only("JSON in the format of another store"));
        }
    }

    let format = options.format.map_or_else(|| detect::format(path, &text), Ok)?;
    if lines(&text).next().is_some_and(|first| first.starts_with(b"{\"kvd_export\"")) {
        return Err(
            bad(&file, "this is a kvd export file").hint(format!("use `kvcli import {}` instead", shell_quote(path)))
        );
    }

    match format {
        FileFormat::Json | FileFormat::Ndjson => {
            text::decode_utf8(&text).map_err(|error| bad(&file, error))?;
            match object(&file, &text, format, files)? {
                Some(items) => Ok(items),
                None if format == FileFormat::Ndjson => ndjson(&file, 1, &text, &files.tally),
                None => body(&file, &text, Format::Json),
            }
        }
        FileFormat::Env => env(&file, &text, options, files),
        FileFormat::Properties => properties(&file, &text, options, files),
        FileFormat::Consul | FileFormat::Wrangler => {
            Dump::List(Some(format)).items(&file, &text, &Partial::default(), files)?.collect()
        }
        _ => line_parser(&file, &text, true, options, format, files)?(Box::new(Cursor::new(text))).collect(),
    }
}

/// Reads the pairs of a `.env` file. If only its content suggests that format, it may be a Java properties file instead.
pub(super) fn env(file: &str, bytes: &[u8], options: FileOptions, files: &mut Files) -> Result<Vec<Item>, Failure> {
    let items = env_items(file, bytes, files);

    // A shell variable cannot have a dot in its name.
    let has_dot =
        |line: &[u8]| dotenv::split_name(&String::from_utf8_lossy(line)).is_some_and(|(name, _)| name.contains('.'));
    let is_guess = options.format.or(format_by_name(file.as_bytes())).is_none();
    if !is_guess || !lines(bytes).any(has_dot) {
        return items;
    }

    let items = items.map_err(|failure| failure.hint("if this is a Java properties file, add --format properties"))?;
    let differs = |java: Vec<Item>| !java.iter().map(|item| &item.set).eq(items.iter().map(|item| &item.set));
    if java_properties::items(file, bytes, options, &mut Files::default()).is_ok_and(differs) {
        files.doubts.push(format!(
            "{file} is read as a .env file, but Java would read other values; add --format properties or --format env"
        ));
    }
    Ok(items)
}

/// Reads the pairs of a Java properties file. If only its name suggests that format, it may be a `.env` file instead.
pub(super) fn properties(
    file: &str,
    bytes: &[u8],
    options: FileOptions,
    files: &mut Files,
) -> Result<Vec<Item>, Failure> {
    if options.format.is_some() {
        return java_properties::items(file, bytes, options, files);
    }

    let text = String::from_utf8_lossy(bytes);
    let has_export = java_properties::has_export_line(&text);
    let Ok(env) = env_items(file, bytes, &mut Files::default()) else {
        if has_export {
            files.warnings.push(format!(
                "{file} is not a valid .env file, so it is read as in Java, where `export NAME=VALUE` sets the key `export`; \
                 add --format env to see the error, or --format properties to confirm"
            ));
        }
        return java_properties::items(file, bytes, options, files);
    };

    let ambiguous = dotenv::parse(&text).into_iter().flatten().find(|entry| entry.has_quotes_or_comment);
    // Java's names are typically in lower case, and those of variables are not.
    let has_variable_names = env.iter().all(|item| !item.set.key.as_bytes().iter().any(u8::is_ascii_lowercase));
    // A backslash at the end of a line is Java's way to continue it.
    let has_escape = |item: &Item| item.set.value.iter().rev().skip(1).any(|byte| *byte == b'\\');
    let java = java_properties::items(file, bytes, options, &mut Files::default());
    if has_export || java.is_err() && (ambiguous.is_some() || has_variable_names) {
        files.notes.push(format!("{file}: the file has the syntax of a .env file, so it is not read as in Java"));
        return Ok(last_of_each_key(env_items(file, bytes, files)?, &files.tally));
    }

    if let Some(entry) = ambiguous {
        files.warnings.push(format!(
            "{file}:{}: the file is read as in Java, where quotes and a trailing # comment are part of the value; \
             add --format env to remove them, or --format properties to keep them",
            entry.line
        ));
    } else if has_variable_names && env.iter().any(has_escape) {
        files.warnings.push(format!(
            "{file} is read as in Java, where a backslash starts an escape; add --format env to keep the backslashes, or \
             --format properties to confirm"
        ));
    }
    java_properties::items(file, bytes, options, files)
        .map_err(|failure| failure.hint("if this is a .env file, add --format env"))
}

/// Drops the items whose key appears again later, as Java does.
fn last_of_each_key(items: Vec<Item>, tally: &Tally) -> Vec<Item> {
    let count = items.len();
    let mut keys = HashSet::new();
    let mut kept: Vec<Item> = items.into_iter().rev().filter(|item| keys.insert(item.set.key.clone())).collect();
    kept.reverse();

    tally.add_merged(count - kept.len());
    kept
}

fn env_items(file: &str, bytes: &[u8], files: &mut Files) -> Result<Vec<Item>, Failure> {
    text::check_line_ends(bytes).map_err(|error| bad(file, error))?;
    let text = text::decode_utf8(bytes).map_err(|error| bad(file, error))?;
    let entries = dotenv::parse(&text).map_err(|error| bad(&format!("{file}:{}", error.line), error.reason))?;
    if let Some(entry) = entries.iter().find(|entry| entry.has_expansion) {
        files
            .notes
            .push(format!("{file}:{}: $ and ` are stored as written; kvcli does not expand variables", entry.line));
    }

    let item = |entry: dotenv::Assignment| {
        let location = format!("{file}:{}", entry.line);
        let name = key(entry.name.into_bytes()).map_err(|failure| failure.at(&location))?;
        Ok(Item { set: Set::new(name, entry.value.into_bytes()), location: Some(location) })
    };
    entries.into_iter().map(item).collect()
}

/// Returns a CSV or TSV parser chosen from the start of a file, and adds notes about choices that may surprise the
/// user. `is_whole` is true if `head` is the entire file.
pub(super) fn line_parser(
    file: &str,
    head: &[u8],
    is_whole: bool,
    options: FileOptions,
    format: FileFormat,
    files: &mut Files,
) -> Result<impl FnOnce(Text) -> Items + use<>, Failure> {
    // A `.tsv` file with a header comes from a spreadsheet. In a pipe from `kvcli get`, any later line can look like a header.
    let is_tsv_file = options.format.is_none() && format_by_name(file.as_bytes()) == Some(FileFormat::Tsv);
    let may_have_header = is_tsv_file && !options.no_header;
    let format = if may_have_header && lines(head).any(header::is_tsv_header) { FileFormat::Csv } else { format };

    let layout = match format {
        FileFormat::Csv => {
            if options.format.is_none() {
                csv::reject_comment(file, head)?;
            }
            Some(csv::layout(file, head, is_whole, options.no_header)?)
        }
        _ => None,
    };
    if layout.is_none() {
        text::check_line_ends(head).map_err(|error| bad(file, error))?;
        if options.format.is_none() {
            tsv::reject_quoted(file, head)?;
        }
        let is_named = options.format.is_some() || format_by_name(file.as_bytes()).is_some();
        if !is_named && tsv::has_quoted_cell(head) {
            files.notes.push(format!("{file}: {READ_AS_PRINTED}"));
        }
    }

    if layout.as_ref().is_some_and(|layout| layout.has_header) {
        files.notes.push(format!("{file}: the first line is read as a header; use --no-header to read it as data"));
    }
    if layout.as_ref().is_some_and(|layout| layout.has_padding(head)) {
        files.notes.push(format!("{file}: the space after each separator is stored as part of the data"));
    }
    if !options.no_header && !layout.as_ref().is_some_and(|layout| layout.has_header) {
        files.notes.extend(header::warning(file, head, layout.as_ref().map_or(b'\t', |layout| layout.delimiter)));
    }

    let file = file.to_owned();
    Ok(move |text: Text| -> Items {
        match layout {
            Some(layout) => Box::new(csv::items(file, text, layout)),
            None => Box::new(tsv::items(file, text, options.format.is_some())),
        }
    })
}

fn body(file: &str, bytes: &[u8], format: Format) -> Result<Vec<Item>, Failure> {
    if format == Format::Json {
        check_syntax(file, bytes)?;
    }
    let sets = mset(bytes, format).map_err(|problem| refused(file, &problem, problem.detail()))?;
    Ok(sets.into_iter().map(|set| Item { set, location: Some(file.to_owned()) }).collect())
}

/// Reads an object as one key for each property. Returns `None` if the text is to be read as items instead.
pub(super) fn object(
    file: &str,
    text: &[u8],
    format: FileFormat,
    files: &mut Files,
) -> Result<Option<Vec<Item>>, Failure> {
    let Some(properties) = Properties::parse(file, text)? else { return Ok(None) };
    if properties.are_pairs() {
        return properties.into_items(file, files).map(Some);
    }

    if let Some(name) = properties.misused_name() {
        let items = if format == FileFormat::Ndjson {
            ndjson(file, 1, text, &Tally::default())
        } else {
            body(file, text, Format::Json)
        };
        let hint =
            format!("the property name `{name}` is reserved; to store each property as a key, rename that property");
        items.map_err(|failure| failure.hint(hint))?;
    }
    Ok(None)
}

/// Parses NDJSON by joining the lines into one mset body. `first` is the number of the first line.
///
/// The output of `get` is also accepted: its read-only fields and its missing keys are skipped.
pub(super) fn ndjson(file: &str, first: u64, bytes: &[u8], tally: &Tally) -> Result<Vec<Item>, Failure> {
    let mut body = b"{\"items\":[".to_vec();
    let mut locations = Vec::new();

    for (number, line) in (first..).zip(bytes.split(|byte| *byte == b'\n')) {
        if line.trim_ascii().is_empty() || is_comment(line) {
            continue;
        }

        let location = format!("{file}:{number}");
        one_value(line).map_err(|error| Failure::new(Exit::BadFile, anyhow::anyhow!("{location}:{error}")))?;
        let Some(item) = item_to_set(line) else {
            tally.add_missing();
            continue;
        };
        body.extend_from_slice(if locations.is_empty() { b"" } else { b"," });
        body.extend_from_slice(&item);
        locations.push(location);
    }
    body.extend_from_slice(b"]}");

    let sets = mset(&body, Format::Json).map_err(|problem| {
        // Strip the position from the detail, because it refers to the joined body and not to the file.
        let detail = problem.detail().rsplit_once(" at line ").map_or(problem.detail(), |(detail, _)| detail);
        let location = problem.errors().first().and_then(|error| locations.get(index(error)?));
        refused(location.map_or(file, String::as_str), &problem, detail)
    })?;
    Ok(sets.into_iter().zip(locations).map(|(set, location)| Item { set, location: Some(location) }).collect())
}

/// Converts a JSON line printed by `kvcli get` to an mset item, using the key's remaining TTL as the new TTL. Returns
/// `None` if the line reports a missing key. Lines that do not come from `get` are returned unchanged.
fn item_to_set(line: &[u8]) -> Option<Cow<'_, [u8]>> {
    // Leave anything that is not a JSON object for the mset parser to reject.
    let Ok(mut fields) = serde_json::from_slice::<BTreeMap<Cow<'_, str>, &RawValue>>(line) else {
        return Some(Cow::Borrowed(line));
    };
    let Some(found) = fields.remove("found") else { return Some(Cow::Borrowed(line)) };
    if found.get() == "false" {
        return None;
    }

    for metadata_field in ["revision", "etag", "size"] {
        fields.remove(metadata_field);
    }
    let ttl = fields.remove("ttl_ms").and_then(|ms| RawValue::from_string(format!("\"{}ms\"", ms.get())).ok());
    if let Some(ttl) = &ttl {
        fields.insert(Cow::Borrowed("ttl"), ttl);
    }
    Some(Cow::Owned(serde_json::to_vec(&fields).expect("parsed JSON fields can be serialized")))
}

/// Returns the index of the item that an error refers to.
fn index(error: &ItemProblem) -> Option<usize> {
    error.pointer.as_ref()?.strip_prefix("#/items/")?.split('/').next()?.parse().ok()
}

/// Parses an mset request body. Unlike the server, it accepts line breaks in base64.
fn mset(bytes: &[u8], format: Format) -> Result<Vec<Set<'static>>, Problem> {
    let decode = |bytes: &[u8]| Ok(decode_mset(format, bytes)?.into_iter().map(Set::into_owned).collect());
    decode(bytes).or_else(|problem| match join_base64_lines(bytes) {
        Some(joined) if format == Format::Json => decode(&joined),
        _ => Err(problem),
    })
}

fn refused(location: &str, problem: &Problem, detail: &str) -> Failure {
    let failure = Failure::from_problem(problem, detail);
    let exit = if failure.exit == Exit::Limit { Exit::Limit } else { Exit::BadFile };
    let error = failure.error.map(|error| anyhow::anyhow!("{location}: {error}"));
    Failure { exit, error, hint: None }
}

#[cfg(test)]
mod tests {
    use kvd_client::{Condition, ContentType};

    use super::*;

    fn read(format: FileFormat, text: &str) -> Result<Vec<Item>, Failure> {
        match format {
            FileFormat::Ndjson => ndjson("f", 1, text.as_bytes(), &Tally::default()),
            FileFormat::Json => body("f", text.as_bytes(), Format::Json),
            _ => unreachable!("other formats are tested in their own modules"),
        }
    }

    fn message(format: FileFormat, text: &str) -> String {
        let failure = read(format, text).unwrap_err();
        assert_eq!(failure.exit, Exit::BadFile);
        failure.error.unwrap().to_string()
    }

    #[test]
    fn ndjson_and_json_yield_the_same_items() {
        let lines = [
            r#"{"key":"a","value":"1","content_type":"text/plain"}"#,
            r#"{"key_b64":"AAE=","value_b64":"//8=","if":{"absent":true}}"#,
        ];
        let ndjson = read(FileFormat::Ndjson, &format!("{}\n\n{}\n", lines[0], lines[1])).unwrap();
        let body = format!("{{\"items\":[{}]}}", lines.join(","));
        let json = read(FileFormat::Json, &body).unwrap();

        let sets = |items: Vec<Item>| items.into_iter().map(|item| item.set).collect::<Vec<_>>();
        assert_eq!(ndjson[1].location.as_deref(), Some("f:3"));
        let ndjson = sets(ndjson);
        assert_eq!(ndjson[0].content_type, Some(ContentType::new(b"text/plain").unwrap()));
        assert_eq!((ndjson[1].key.as_bytes(), &ndjson[1].value[..]), (&[0, 1][..], &[0xff, 0xff][..]));
        assert_eq!(ndjson[1].condition, Condition::Absent);
        assert_eq!(sets(json), ndjson);
    }

    #[test]
    fn ndjson_output_of_get_is_read_back() {
        let lines = concat!(
            r#"{"key":"a","found":true,"value":"1","revision":57,"etag":"e1b2c3d4-57","size":1,"ttl_ms":29000,"#,
            r#""content_type":"text/plain"}"#,
            "\n",
            r#"{"key":"b","found":false}"#,
            "\n",
            r#"{"key_b64":"AAE=","found":true,"value_b64":"//8=","revision":1,"etag":"e1b2c3d4-1","size":2}"#,
        );
        let items = read(FileFormat::Ndjson, lines).unwrap();

        let text = Some(ContentType::new(b"text/plain").unwrap());
        let key = |bytes: &'static [u8]| kvd_client::Key::new(bytes).unwrap();
        let first = Set { content_type: text, ttl: kvd_types::Ttl::Ms(29_000), ..Set::new(key(b"a"), "1") };
        let second = Set::new(key(&[0, 1]), vec![0xff, 0xff]);
        let read: Vec<_> = items.into_iter().map(|item| (item.set, item.location.unwrap())).collect();
        assert_eq!(read, [(first, "f:1".to_owned()), (second, "f:3".to_owned())]);

        let message = message(FileFormat::Ndjson, r#"{"key":"a","found":true,"value":"1","colour":"red"}"#);
        assert!(message.starts_with("f:1: ") && message.contains("`colour`"), "{message}");
    }

    #[test]
    fn invalid_json_errors_name_the_line() {
        let good = r#"{"key":"a","value":"1"}"#;
        for (bad, expected) in [
            ("{", "f:3:1: invalid JSON: EOF while parsing an object"),
            ("x", "f:3:1: invalid JSON: expected value"),
            (r#"{"key":"b","value":"1"},{"key":"c","value":"1"}"#, "f:3:24: invalid JSON: trailing characters"),
            (r#"{"key":"b","value":"1"}],"items":["#, "f:3:24: invalid JSON: trailing characters"),
        ] {
            assert_eq!(message(FileFormat::Ndjson, &format!("{good}\n\n{bad}\n")), expected);
        }

        for (bad, part) in [("3", "3"), (r#"{"key":"b"}"#, "`value`"), (r#"{"key":"b","colour":"red"}"#, "`colour`")] {
            let message = message(FileFormat::Ndjson, &format!("{good}\n\n{bad}\n"));
            assert!(message.starts_with("f:3: ") && message.contains(part), "{bad}: {message}");
        }

        let message = message(FileFormat::Json, "{\"items\":[\n  {\"key\":\"a\",\n \"value\" 1}]}");
        assert!(message.starts_with("f: ") && message.contains("line 3"), "{message}");
    }
}
