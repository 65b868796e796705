//! Formats the output of `list` and `exists`.

use std::io::{self, Write};

use bytesize::ByteSize;
use kvd_client::{Key, ListAnswer, ListItem, ValueType};
use kvd_rest::body::{Format, Message as _};

use super::{heading, key_with, table};
use crate::escape::{escape, escape_key};
use crate::exit::Failure;

/// An entry of a listing: a key, or a prefix that groups keys like a folder.
#[derive(Debug)]
pub(crate) enum Listed {
    Key(ListItem),
    Folder(Key<'static>),
}

impl Listed {
    pub(crate) fn name(&self) -> &[u8] {
        match self {
            Listed::Key(item) => item.key.as_bytes(),
            Listed::Folder(prefix) => prefix.as_bytes(),
        }
    }

    /// Returns the type of a collection between two strings, or an empty string for anything else.
    fn type_between(&self, before: &str, after: &str) -> String {
        match self {
            Listed::Key(ListItem { value_type: Some(value_type), .. }) if *value_type != ValueType::String => {
                format!("{before}{value_type}{after}")
            }
            _ => String::new(),
        }
    }

    /// Returns the size and revision of a key, or `None` for a folder.
    fn size_and_revision(&self) -> Option<(u64, u64)> {
        match self {
            Listed::Key(item) => {
                Some(item.meta.as_ref().map_or((0, 0), |meta| (meta.size, meta.etag.map_or(0, |etag| etag.revision.0))))
            }
            Listed::Folder(_) => None,
        }
    }
}

/// Returns the entries of a page. If the page has folders, merges them with the keys in byte order.
pub(crate) fn in_order(page: ListAnswer) -> Vec<Listed> {
    let keys = page.items.into_iter().map(Listed::Key);
    match page.prefixes {
        None => keys.collect(),
        Some(prefixes) => {
            let mut all: Vec<Listed> = keys.chain(prefixes.into_iter().map(Listed::Folder)).collect();
            all.sort_by(|left, right| left.name().cmp(right.name()));
            all
        }
    }
}

/// Writes an escaped key on its own line.
pub(crate) fn key_line(out: &mut impl Write, listed: &Listed) -> io::Result<()> {
    writeln!(out, "{}", escape_key(listed.name()))
}

/// Writes the key, size and revision as TSV, and the type of a collection. A folder has only its name.
pub(crate) fn key_tsv(out: &mut impl Write, listed: &Listed) -> io::Result<()> {
    match listed.size_and_revision() {
        Some((size, revision)) => {
            writeln!(out, "{}\t{size}\t{revision}{}", escape_key(listed.name()), listed.type_between("\t", ""))
        }
        None => key_line(out, listed),
    }
}

/// Encodes a key as a REST list item, and a folder as its prefix with `"folder": true`.
pub(crate) fn key_json(listed: &Listed) -> io::Result<Vec<u8>> {
    match listed {
        Listed::Key(item) => Ok(item.encode(Format::Json, false)),
        Listed::Folder(prefix) => key_with(prefix, "folder", true.into()),
    }
}

/// Writes an unescaped key and a newline. A leading byte order mark is still escaped, because a reader would strip it.
pub(crate) fn key_raw(out: &mut impl Write, listed: &Listed) -> io::Result<()> {
    match listed.name().strip_prefix("\u{feff}".as_bytes()) {
        Some(rest) => [br"\xef\xbb\xbf", rest, b"\n"].iter().try_for_each(|part| out.write_all(part)),
        None => [listed.name(), b"\n"].iter().try_for_each(|part| out.write_all(part)),
    }
}

/// Writes an unescaped key followed by a NUL byte.
pub(crate) fn key_null(out: &mut impl Write, listed: &Listed) -> Result<(), Failure> {
    if listed.name().contains(&0) {
        let key = escape(listed.name());
        return Err(Failure::usage(format!("-0 cannot print the key `{key}`, because it contains a NUL byte"))
            .hint("omit -0, or use -o ndjson"));
    }
    out.write_all(listed.name())?;
    out.write_all(b"\0")?;
    Ok(())
}

/// Writes the column headings of a listing.
pub(crate) fn key_heading(out: &mut impl Write, colour: bool) -> io::Result<()> {
    let style = heading(colour);
    writeln!(out, "{style}{:>10}  {:>10}  key{style:#}", "size", "revision")
}

/// Writes one row of a listing. The key comes last, because rows are streamed and the widest key is not known in
/// advance.
pub(crate) fn key_columns(out: &mut impl Write, listed: &Listed) -> io::Result<()> {
    let (size, revision) = match listed.size_and_revision() {
        Some((size, revision)) => (ByteSize(size).display().iec().to_string(), revision.to_string()),
        None => ("folder".to_owned(), String::new()),
    };
    writeln!(out, "{size:>10}  {revision:>10}  {}{}", escape_key(listed.name()), listed.type_between("  (", ")"))
}

/// Writes a table with one key and one result.
pub(crate) fn scalar_table(out: &mut impl Write, title: &str, key: &Key<'_>, figure: &str) -> io::Result<()> {
    let mut table = table(["key", title]);
    table.add_row([escape(key.as_bytes()), figure.to_owned()]);
    writeln!(out, "{}", table.trim_fmt())
}

/// Writes each key and whether it exists as TSV.
pub(crate) fn existence_tsv<'a>(
    out: &mut impl Write,
    mut keys: impl Iterator<Item = (&'a Key<'static>, bool)>,
) -> io::Result<()> {
    keys.try_for_each(|(key, found)| writeln!(out, "{}\t{found}", escape_key(key.as_bytes())))
}

/// Writes each key and whether it exists as a table.
pub(crate) fn existence_table<'a>(
    out: &mut impl Write,
    keys: impl Iterator<Item = (&'a Key<'static>, bool)>,
) -> io::Result<()> {
    let mut table = table(["key", "exists"]);
    for (key, found) in keys {
        table.add_row([escape(key.as_bytes()), if found { "yes".into() } else { "no".into() }]);
    }
    writeln!(out, "{}", table.trim_fmt())
}

#[cfg(test)]
mod tests {
    use kvd_client::{Epoch, Etag, ItemMeta, Revision};

    use super::*;
    use crate::render::shown;

    fn key(key: &'static str) -> Key<'static> {
        Key::new(key.as_bytes()).unwrap()
    }

    fn item(name: &'static str, size: u64, revision: u64) -> ListItem {
        let etag = Etag { epoch: Epoch(1), revision: Revision(revision) };
        let meta = Some(ItemMeta { etag: Some(etag), size, ttl_ms: None, content_type: None });
        ListItem::new(key(name), meta, None)
    }

    #[test]
    fn listing_has_one_line_per_key_in_every_format() {
        let items = [item("a\nb", 0, 1), item("dir/file", 1536, 123_456)].map(Listed::Key);
        let each = |write: fn(&mut Vec<u8>, &Listed) -> io::Result<()>| {
            shown(|out| items.iter().try_for_each(|item| write(out, item)))
        };

        assert_eq!(each(key_line), "a\\nb\ndir/file\n");
        assert_eq!(each(key_raw), "a\nb\ndir/file\n");
        assert_eq!(each(key_tsv), "a\\nb\t0\t1\ndir/file\t1536\t123456\n");
        assert_eq!(each(key_columns), "       0 B           1  a\\nb\n   1.5 KiB      123456  dir/file\n");

        let marked = Listed::Key(item("\u{feff}a", 0, 1));
        assert_eq!(shown(|out| key_line(out, &marked)), "\\xef\\xbb\\xbfa\n");
        assert_eq!(shown(|out| key_raw(out, &marked)), "\\xef\\xbb\\xbfa\n");
        assert_eq!(shown(|out| key_heading(out, false)), "      size    revision  key\n");
    }

    #[test]
    fn folders_are_sorted_among_keys() {
        let items = [item("a", 1, 1), item("c", 3, 3)];
        let page = ListAnswer::from_items(Revision(9), items, Some(vec![key("b/"), key("d/")]), None);
        let listed = in_order(page);
        let each = |write: fn(&mut Vec<u8>, &Listed) -> io::Result<()>| {
            shown(|out| listed.iter().try_for_each(|listed| write(out, listed)))
        };

        assert_eq!(each(key_line), "a\nb/\nc\nd/\n");
        assert_eq!(each(key_tsv), "a\t1\t1\nb/\nc\t3\t3\nd/\n");
        assert_eq!(
            each(key_columns),
            "       1 B           1  a\n    folder              b/\n       3 B           3  c\n    folder              d/\n"
        );
        assert_eq!(String::from_utf8(key_json(&listed[1]).unwrap()).unwrap(), r#"{"key":"b/","folder":true}"#);
    }

    #[test]
    fn null_output_rejects_keys_with_nul_bytes() {
        let mut out = Vec::new();
        key_null(&mut out, &Listed::Key(item("a\nb", 0, 1))).unwrap();
        let failure = key_null(&mut out, &Listed::Folder(key("a\0b"))).unwrap_err();
        assert_eq!(out, b"a\nb\0");
        assert!(failure.error.unwrap().to_string().contains(r"`a\x00b`"));
    }

    #[test]
    fn existence_is_shown_for_each_key() {
        let keys = [(Key::new(&b"a"[..]).unwrap(), true), (Key::new(&b"b\t"[..]).unwrap(), false)];
        let entries = || keys.iter().map(|(key, found)| (key, *found));
        assert_eq!(shown(|out| existence_tsv(out, entries())), "a\ttrue\nb\\t\tfalse\n");
        assert_eq!(shown(|out| existence_table(out, entries())), " key  exists\n─────────────\n a    yes\n b\\t  no\n");
    }
}
