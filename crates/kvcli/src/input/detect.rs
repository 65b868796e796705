//! Detects the format of a file from its name and its first bytes, and recognizes well-known files that kvcli cannot read.
//! Used only when `--format` is not given.

use std::borrow::Cow;
use std::collections::BTreeMap;

use kvd_types::text::lines;
use serde::de::IgnoredAny;

use super::item::{bad, format_by_name, is_comment};
use super::{csv, name};
use crate::dotenv;
use crate::exit::Failure;
use crate::flags::FileFormat;

/// The hint that explains how to export a Redis server's data in a format that kvcli can import.
pub(crate) const TAKE_REDIS_SNAPSHOT: &str =
    "take a snapshot of the running Redis server with `redis-cli --rdb dump.rdb`, then run `kvcli import dump.rdb`";
/// The hint that explains how to export an etcd cluster's data in a format that kvcli can import.
pub(super) const EXPORT_ETCD: &str = "run `etcdctl get --prefix '' -w json | kvcli import -`";
const LOAD_RESP_EXPORT: &str = "if `kvcli export --format resp` wrote the file, load it into Redis or kvd with \
                                `redis-cli -h HOST -p PORT --pipe < FILE`";
const EXPORT_CONSUL: &str = "run `consul kv export | kvcli import -`";

/// Rejects well-known file types that kvcli cannot import, such as archives and SQLite databases, with a hint on how to
/// convert them.
pub(super) fn reject_unsupported(file: &str, head: &[u8]) -> Result<(), Failure> {
    let has = |offset: usize, magic: &[u8]| head.get(offset..).is_some_and(|rest| rest.starts_with(magic));
    let (kind, hint) = if is_append_only_file(head) {
        let hint = format!("{LOAD_RESP_EXPORT}. Otherwise, {TAKE_REDIS_SNAPSHOT}");
        ("a Redis append-only file (AOF) or a list of Redis commands", hint)
    } else if is_append_only_manifest(head) {
        ("the manifest of a Redis append-only directory", TAKE_REDIS_SNAPSHOT.to_owned())
    } else if has(16, b"\xed\xda\x0c\xed") {
        let restore = "restore it with `etcdutl snapshot restore` (`etcdctl` before 3.5) and start etcd on it";
        ("an etcd snapshot or another bbolt database", format!("{restore}, then {EXPORT_ETCD}"))
    } else if has(0, b"meta.json\0") {
        ("a Consul snapshot", format!("restore it with `consul snapshot restore`, then {EXPORT_CONSUL}"))
    } else if has(0, b"SQLite format 3\0") {
        ("an SQLite database", "export a key column and a value column with `sqlite3 -csv`".to_owned())
    } else if has(0, b"\xd0\xcf\x11\xe0") {
        ("an Excel workbook or another Office document", "save it as CSV".to_owned())
    } else if has(257, b"ustar\0") || has(257, b"ustar  \0") {
        ("a tar archive", "extract it with `tar -xf`".to_owned())
    } else if has(0, b"\x28\xb5\x2f\xfd") {
        ("a file compressed with zstd", "decompress it with `zstd -d`".to_owned())
    } else if has(0, b"\xfd7zXZ\0") {
        ("a file compressed with xz", "decompress it with `xz -d`".to_owned())
    } else if has(0, b"BZh") && has(4, b"1AY&SY") {
        ("a file compressed with bzip2", "decompress it with `bzip2 -d`".to_owned())
    } else {
        return Ok(());
    };

    Err(bad(file, format!("this is {kind}, which kvcli cannot read")).hint(hint))
}

/// Returns whether the data looks like a Redis append-only file: a RESP array of bulk strings, optionally preceded by
/// timestamp annotations.
fn is_append_only_file(head: &[u8]) -> bool {
    let mut lines = lines(head).skip_while(|line| line.starts_with(b"#TS:"));
    b"*$".iter().all(|marker| {
        let length = lines.next().and_then(|line| line.strip_prefix(&[*marker]));
        length.is_some_and(|digits| !digits.is_empty() && digits.iter().all(u8::is_ascii_digit))
    })
}

fn is_append_only_manifest(head: &[u8]) -> bool {
    let words: Vec<&[u8]> = lines(head).next().unwrap_or_default().split(|byte| *byte == b' ').take(5).collect();
    matches!(words[..], [b"file", _, b"seq", _, b"type"])
}

/// Detects the format of a file that starts with `head`. Fails if two formats fit equally well.
pub(super) fn format(path: &[u8], head: &[u8]) -> Result<FileFormat, Failure> {
    let named = format_by_name(path);
    if let Some(format @ (FileFormat::Tsv | FileFormat::Csv)) = named {
        return Ok(format);
    }

    let mut nonblank_lines = lines(head).map(<[u8]>::trim_ascii_start).filter(|line| !line.is_empty());
    let first = nonblank_lines.next().unwrap_or_default();
    // A first line with a tab is a TSV row, even if its key starts like a comment.
    let is_skipped = is_comment(first) && !first.contains(&b'\t');
    let data = if is_skipped { nonblank_lines.find(|line| !is_comment(line)).unwrap_or(first) } else { first };

    Ok(match data.first() {
        _ if named == Some(FileFormat::Properties) && !is_json_object(head) => FileFormat::Properties,
        // A CBOR map. No UTF-8 text starts with these bytes.
        Some(0xa0..=0xbf) => FileFormat::Cbor,
        Some(b'{') => match serde_json::from_slice::<BTreeMap<Cow<'_, str>, IgnoredAny>>(data) {
            Ok(fields) if !fields.contains_key("items") => FileFormat::Ndjson,
            Err(_) if named == Some(FileFormat::Ndjson) && data.len() > 1 => FileFormat::Ndjson,
            _ => FileFormat::Json,
        },
        Some(b'[') if named != Some(FileFormat::Env) => FileFormat::Json,
        _ => match named {
            Some(format) => format,
            None => format_of_text(path, head, data)?,
        },
    })
}

fn is_json_object(head: &[u8]) -> bool {
    head.trim_ascii_start().strip_prefix(b"{").is_some_and(|rest| rest.trim_ascii_start().starts_with(b"\""))
}

/// Chooses between CSV, TSV and .env. `first` is the first line that holds data.
fn format_of_text(path: &[u8], head: &[u8], first: &[u8]) -> Result<FileFormat, Failure> {
    if csv::is_csv_start(first) {
        return Ok(FileFormat::Csv);
    }

    let is_assignment = |line: &[u8]| dotenv::split_name(&String::from_utf8_lossy(line)).is_some();
    let rows = || lines(head).filter(|line| !line.trim_ascii().is_empty() && !is_comment(line));
    let has_separator = |line: &[u8]| line.iter().any(|byte| b",;\t".contains(byte));
    if is_assignment(first) && (is_quoted_assignment(first) || !rows().all(has_separator)) {
        return Ok(FileFormat::Env);
    }
    if lines(head).find(|line| line.ends_with(first)).is_some_and(|line| line.contains(&b'\t')) {
        return Ok(FileFormat::Tsv);
    }
    if is_assignment(first) && rows().all(is_assignment) {
        return Err(bad(&name(path), "cannot determine whether this is a .env file or CSV")
            .hint("use --format env if each key ends at the =, or --format csv if it ends at the comma or semicolon"));
    }
    Ok(FileFormat::Csv)
}

/// Whether the line is an assignment whose value is in quotes, which may close on a later line.
fn is_quoted_assignment(line: &[u8]) -> bool {
    let line = String::from_utf8_lossy(line);
    let Some((_, value)) = dotenv::split_name(&line) else { return false };
    let Some(quote) = value.chars().next().filter(|c| matches!(c, '\'' | '"')) else { return false };
    !value[1..].contains(quote) || dotenv::parse(&line).is_ok()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn detects_the_format_by_name_then_by_content() {
        use FileFormat::{Csv, Env, Ndjson, Tsv};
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
            ("-", "# exported, by hand\n{\"key\":\"a\",\"value\":\"1\"}\n", Some(Ndjson)),
            ("a.jsonl", "exported, by hand\n", Some(Ndjson)),
        ] {
            assert_eq!(format(path.as_bytes(), text.as_bytes()).ok(), expected, "{path}: {text:?}");
        }
    }

    proptest! {
        #[test]
        fn only_assignments_are_ambiguous(text in "(A=|[é'\"\\\\#{,*$1 \t\r\n]){0,12}") {
            let _ = reject_unsupported("f", text.as_bytes());
            prop_assert!(format(b"-", text.as_bytes()).is_ok() || text.contains('='));
        }
    }
}
