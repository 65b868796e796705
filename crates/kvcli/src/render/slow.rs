//! Formats the entries of the slow log.

use std::io::{self, Write};
use std::time::{Duration, UNIX_EPOCH};

use kvd_client::{ReportedKey, SlowEntry};

use super::columns::{Column, align};
use super::units::latency;
use crate::escape::{escape, escape_key};

/// The last time that RFC 3339 can express, at the end of the year 9999.
const TIME_MS_MAX: u64 = 253_402_300_799_999;

/// Returns a table of entries, without a final newline.
pub(crate) fn slow_table(entries: &[SlowEntry]) -> String {
    let time = |entry: &SlowEntry| timestamp(entry.time_ms)[..19].replace('T', " ");
    slow_lines(entries, Column::Left("time (UTC)"), time, true).join("\n")
}

/// Returns a line of titles and one line for each entry. The database is shown only if an entry is not in database 0.
pub(super) fn slow_lines(
    entries: &[SlowEntry],
    time_column: Column,
    time: impl Fn(&SlowEntry) -> String,
    shows_client: bool,
) -> Vec<String> {
    let shows_database = entries.iter().any(|entry| entry.db != 0);
    let cells = |entry: &SlowEntry| {
        let mut keys: Vec<String> = entry.keys.iter().map(reported_key).collect();
        keys.extend((entry.keys_omitted > 0).then(|| format!("({} not shown)", entry.keys_omitted)));
        let client = escape(format!("{} {}", entry.protocol, entry.client).trim_end().as_bytes());
        [
            time(entry),
            latency(entry.duration_us),
            escape(entry.operation.as_bytes()),
            if shows_client { client } else { String::new() },
            if shows_database { entry.db.to_string() } else { String::new() },
            keys.join(" "),
        ]
    };

    let columns = [
        time_column,
        Column::Right("duration"),
        Column::Left("operation"),
        Column::Left("client"),
        Column::Right("db"),
        Column::Left("keys"),
    ];
    align(columns, &entries.iter().map(cells).collect::<Vec<_>>())
}

/// Writes an entry as one tab-separated line, which ends with one field for each key.
pub(crate) fn slow_tsv(out: &mut impl Write, entry: &SlowEntry) -> io::Result<()> {
    let SlowEntry { id, duration_us, db, keys_omitted, .. } = entry;
    let [protocol, operation, client] =
        [&entry.protocol, &entry.operation, &entry.client].map(|text| escape(text.as_bytes()));
    let time = timestamp(entry.time_ms);
    write!(out, "{id}\t{time}\t{duration_us}\t{protocol}\t{operation}\t{client}\t{db}\t{keys_omitted}")?;
    entry.keys.iter().try_for_each(|key| write!(out, "\t{}", reported_key(key)))?;
    writeln!(out)
}

/// Escapes a key, and appends an ellipsis if the server has truncated the key.
pub(super) fn reported_key(key: &ReportedKey) -> String {
    escape_key(&key.bytes) + if key.truncated { "…" } else { "" }
}

fn timestamp(time_ms: u64) -> String {
    humantime::format_rfc3339_millis(UNIX_EPOCH + Duration::from_millis(time_ms.min(TIME_MS_MAX))).to_string()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::render::shown;

    #[test]
    fn entries_are_escaped_in_tables_and_in_tsv() {
        let entry = serde_json::from_value(json!({
            "id": 7, "time_ms": 1_700_000_000_123u64, "duration_us": 25_400, "protocol": "resp", "operation": "eval", "db": 0,
            "keys": [{ "key": "a\t\u{1b}[2J" }, { "key_b64": "/w==", "truncated": true }], "keys_omitted": 2, "client": "[::1]:5",
        }));
        let entry: SlowEntry = entry.unwrap();

        let line = "7\t2023-11-14T22:13:20.123Z\t25400\tresp\teval\t[::1]:5\t0\t2\ta\\t\\x1b[2J\t\\xff…\n";
        assert_eq!(shown(|out| slow_tsv(out, &entry)), line);

        let table = [
            "time (UTC)           duration  operation  client        keys",
            r"2023-11-14 22:13:20   25.4 ms  eval       resp [::1]:5  a\t\x1b[2J \xff… (2 not shown)",
        ];
        assert_eq!(slow_table(&[entry]), table.join("\n"));
    }
}
