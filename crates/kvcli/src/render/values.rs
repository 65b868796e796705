//! Formats values for display. Control characters are escaped, so a value cannot send commands to the terminal.

use std::io::{self, Write};

use bytesize::ByteSize;
use comfy_table::{Cell, ContentArrangement, Row};
use pretty_hex::{HexConfig, config_hex};

use super::table;
use crate::escape::{escape, escape_key};
use crate::spreadsheet::{is_header, is_heading, is_spreadsheet_cell};

/// The maximum number of bytes shown in a hex dump.
const DUMP_BYTES_MAX: usize = 256;
/// The maximum number of characters of a value in a table. The terminal width may truncate it further.
const PREVIEW_CHARS_MAX: usize = 1_000;

/// Returns whether a value is safe to print: UTF-8 with no control characters except line endings and tabs.
pub(crate) fn is_text(value: &[u8]) -> bool {
    let Ok(text) = std::str::from_utf8(value) else { return false };
    let mut letters = text.chars().peekable();
    while let Some(letter) = letters.next() {
        let harmless = match letter {
            '\n' | '\t' => true,
            '\r' => letters.peek() == Some(&'\n'),
            _ => !letter.is_control(),
        };
        if !harmless {
            return false;
        }
    }
    true
}

/// Writes a hex dump of the start of a binary value.
pub(crate) fn hexdump(out: &mut impl Write, value: &[u8]) -> io::Result<()> {
    let config = HexConfig { title: false, max_bytes: DUMP_BYTES_MAX, ..HexConfig::default() };
    writeln!(out, "{}", config_hex(&value, config))
}

/// Writes a pair as one TSV line, which `set --from` and `import` can read back.
pub(super) fn pair_tsv(out: &mut impl Write, key: &[u8], value: &[u8], is_first: bool) -> io::Result<()> {
    let mut key_cell = escape_key(key);
    let mut value_cell = escape(value);

    // An escaped first byte shows that a cell does not come from a spreadsheet or a .env file.
    let marked = |bytes: &[u8]| format!("\\x{:02x}{}", bytes[0], escape(&bytes[1..]));
    let starts_other_file =
        is_first && (is_heading(&key_cell, &value_cell) || ["=\"", "='"].iter().any(|text| key_cell.contains(text)));
    if starts_other_file || is_header(&[&key_cell, &value_cell]) || is_spreadsheet_cell(&key_cell, true) {
        key_cell = marked(key);
    }
    if is_spreadsheet_cell(&value_cell, false) {
        value_cell = marked(value);
    }
    writeln!(out, "{key_cell}\t{value_cell}")
}

/// Writes pairs as a table with one line per pair, truncating long values.
pub(crate) fn pair_table<'a>(
    out: &mut impl Write,
    width: Option<u16>,
    pairs: impl Iterator<Item = (&'a [u8], &'a [u8])>,
) -> io::Result<()> {
    let mut table = table(["key", "value"]);
    if let Some(width) = width {
        table.set_content_arrangement(ContentArrangement::Dynamic).set_width(width);
    }

    for (key, value) in pairs {
        let mut row = Row::from([Cell::new(escape(key)), Cell::new(preview(value))]);
        row.max_height(1);
        table.add_row(row);
    }
    writeln!(out, "{}", table.trim_fmt())
}

pub(crate) fn preview(value: &[u8]) -> String {
    if !is_text(value) {
        return format!("({} of binary data)", ByteSize(value.len() as u64).display().iec());
    }
    let text = escape(value);
    match text.char_indices().nth(PREVIEW_CHARS_MAX) {
        Some((end, _)) => format!("{}...", &text[..end]),
        None => text,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::render::shown;

    #[test]
    fn control_characters_are_not_text() {
        for text in ["", "hello", "grüße 🦀\n\ttabs", "dos\r\nlines\r\n"] {
            assert!(is_text(text.as_bytes()), "{text:?}");
        }
        for binary in [&b"\0"[..], b"\x1b[2J", b"over\rwritten", b"\r", b"\xff", b"a\x7f", "\u{9b}2J".as_bytes()] {
            assert!(!is_text(binary), "{binary:?}");
        }
    }

    #[test]
    fn hex_dump_is_truncated() {
        let dump = shown(|out| hexdump(out, b"\0\x01\xffABC\n"));
        assert_eq!(dump, "0000:   00 01 ff 41  42 43 0a                                ...ABC.\n");
        let long = shown(|out| hexdump(out, &[7; 1000]));
        assert_eq!(long.lines().count(), 17, "{long}");
    }

    #[test]
    fn tsv_escapes_separators_and_binary_data() {
        let line = shown(|out| pair_tsv(out, b"a\tb,c=d", b"x\ny\\z\xff", true));
        assert_eq!(line, "a\\tb,c=d\tx\\ny\\\\z\\xff\n");
    }

    #[test]
    fn table_has_one_line_per_pair() {
        let long = "x".repeat(2_000);
        let pairs = [("key1", "val"), ("k\ney", "two\nlines"), ("bin", "\0\0"), ("long", long.as_str())];
        let pairs = pairs.iter().map(|(key, value)| (key.as_bytes(), value.as_bytes()));
        let table = shown(|out| pair_table(out, Some(40), pairs));

        assert_eq!(
            table,
            concat!(
                " key    value\n",
                "────────────────────────────────────────\n",
                " key1   val\n",
                " k\\ney  two\\nlines\n",
                " bin    (2 B of binary data)\n",
                " long   xxxxxxxxxxxxxxxxxxxxxxxxxxxxxx…\n",
            )
        );
    }
}
