//! The `diff` command. It merges two sequences of keys in byte order. The server sorts those of a prefix, so they need no memory.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs;
use std::io::{self, BufRead, BufReader, Write as _};
use std::os::unix::ffi::OsStrExt as _;

use kvd_client::blocking::Client;
use kvd_client::{Error, ExportOptions, Format};
use kvd_types::Database;
use serde_json::{Map, Value};

use super::digest::{Scope, ValueDigest, hash_of};
use super::export_lines::{Download, KeyLines, unreadable};
use super::files;
use super::import::ImportFile;
use super::{Connect, count_of_keys, prefixes, selection};
use crate::escape::{escape, escape_key};
use crate::exit::{Exit, Failure};
use crate::flags::Diff;
use crate::input::{self, FileOptions, Files, Partial, Record};
use crate::render::{self, Output, json_field};

/// The most memory for the keys of a file, and what a key needs besides its name and its summary.
const FILE_BYTES_MAX: usize = 1 << 30;
const ITEM_OVERHEAD_BYTES: usize = 128;

/// A key's name after the prefix, and what is compared of its value.
type Item = (Vec<u8>, Content);

type Items<'i> = Box<dyn Iterator<Item = Result<Item, Failure>> + 'i>;

struct Content {
    digest: u64,
    /// The beginning of a string, or the type of a collection.
    summary: String,
}

pub(super) fn diff(
    connect: Connect<'_>,
    output: &mut Output,
    files: &mut Files,
    arguments: &Diff,
) -> Result<Exit, Failure> {
    let prefix = input::prefix(arguments.prefix.as_deref())?;
    let other_prefix = input::prefix(arguments.other_prefix.as_deref())?;
    let connection = connect()?;
    let database = connection.require_one_database("a comparison")?.number();
    let client = connection.client.database(database).expect("the database number is valid");

    let mut second = match &arguments.file {
        Some(path) => {
            let form = FileOptions { format: arguments.format, no_header: arguments.no_header };
            let file = ImportFile::open(path, form, None, &Partial::new(true), files)?;
            output.check_input(files)?;
            of_file(file, &prefix, connection.selected_database(), output)?
        }
        None => of_prefix(&client, &other_prefix)?,
    };
    let mut first = of_prefix(&client, &prefix)?;

    let progress = prefixes::counter(output, "keys compared");
    let mut first_keys = 0;
    let mut second_keys = 0;
    let mut differences = 0;
    let mut left = first.next().transpose()?;
    let mut right = second.next().transpose()?;
    if left.is_none() {
        output.doubt(doubt_about_prefix(arguments.prefix.as_deref(), false))?;
    }
    if right.is_none() {
        output.doubt(doubt_about_prefix(arguments.other_prefix.as_deref(), true))?;
    }

    while left.is_some() || right.is_some() {
        let order = match (&left, &right) {
            (Some((left, _)), Some((right, _))) => left.cmp(right),
            (Some(_), None) => Ordering::Less,
            _ => Ordering::Greater,
        };
        let old = if order.is_le() { std::mem::replace(&mut left, first.next().transpose()?) } else { None };
        let new = if order.is_ge() { std::mem::replace(&mut right, second.next().transpose()?) } else { None };

        first_keys += usize::from(old.is_some());
        second_keys += usize::from(new.is_some());
        progress.inc(1);
        if old.as_ref().map(|(_, content)| content.digest) != new.as_ref().map(|(_, content)| content.digest) {
            differences += 1;
            progress.suspend(|| print(output, old, new))?;
        }
    }
    progress.finish_and_clear();

    if first_keys == 0 {
        output.note(selection::no_match(&prefix))?;
    }
    if second_keys == 0 && arguments.other_prefix.is_some() {
        output.note(selection::no_match(&other_prefix))?;
    }
    if first_keys > 0 && output.view.is_human_readable() {
        output.note(format_args!("differences: {differences} of {}", count_of_keys(progress.position() as usize)))?;
    }
    Ok(if differences == 0 { Exit::Ok } else { Exit::Missing })
}

/// Returns a doubt if a prefix without keys was probably meant as a pattern or as a file.
fn doubt_about_prefix(argument: Option<&OsStr>, is_second: bool) -> Option<String> {
    let argument = argument?;
    let text = argument.as_bytes();

    // A first prefix such as `app` can be the name of a file by chance.
    let is_file = (is_second || text.contains(&b'.')) && is_file(argument) || input::format_by_name(text).is_some();
    // The other wildcards are common in keys that contain URLs.
    let advice = if text.contains(&b'*') {
        "a prefix is not a pattern, so omit the *"
    } else if is_file {
        "for a file, use `kvcli diff PREFIX -f FILE`; to compare two files, first load one under an unused prefix with `kvcli \
         import FILE --prefix PREFIX`"
    } else {
        return None;
    };
    Some(format!("no key begins with `{}`; {advice}", escape(text)))
}

/// Returns whether an argument names a file, or a pipe such as the shell's `<(COMMAND)`.
fn is_file(argument: &OsStr) -> bool {
    fs::metadata(argument).is_ok_and(|metadata| !metadata.is_dir())
}

fn print(output: &mut Output, old: Option<Item>, new: Option<Item>) -> io::Result<()> {
    let (sign, kind) = match (&old, &new) {
        (Some(_), Some(_)) => ('~', "different"),
        (Some(_), None) => ('-', "only-first"),
        (None, _) => ('+', "only-second"),
    };
    let sides: Vec<Item> = old.into_iter().chain(new).collect();
    let name = &sides[0].0;

    if output.view.is_json() {
        let fields = [json_field(("name", name)), ("difference".to_owned(), kind.into())];
        render::serialized(&mut output.out, &fields.into_iter().collect::<Map<String, Value>>())
    } else if output.view.is_human_readable() {
        let summaries: Vec<&str> = sides.iter().map(|(_, content)| content.summary.as_str()).collect();
        writeln!(output.out, "{sign} {}: {}", escape_key(name), summaries.join(" -> "))?;
        output.out.flush()
    } else {
        writeln!(output.out, "{sign}\t{}", escape_key(name))
    }
}

fn of_prefix(client: &Client, prefix: &[u8]) -> Result<Items<'static>, Failure> {
    let export = client.export(ExportOptions {
        prefix: prefix.to_vec(),
        sorted: true,
        format: Format::Json,
        ..ExportOptions::default()
    })?;
    let mut lines = KeyLines::new(BufReader::new(Download::new(export)));
    let prefix_bytes = prefix.len();

    let interrupted = |error: io::Error| match error.downcast::<Error>() {
        Ok(error) => files::export_interrupted(error),
        Err(error) => unreadable(error.into()),
    };
    Ok(Box::new(std::iter::from_fn(move || {
        let item = next_item(&mut lines).map_err(interrupted).transpose()?;
        Some(item.map(|(_, (key, content))| (key[prefix_bytes.min(key.len())..].to_vec(), content)))
    })))
}

/// Reads and sorts the keys of a file. If the file has several databases, only `database` counts.
fn of_file(
    file: ImportFile,
    prefix: &[u8],
    database: Option<Database>,
    output: &mut Output,
) -> Result<Items<'static>, Failure> {
    let mut databases: BTreeMap<u8, BTreeMap<Vec<u8>, Content>> = BTreeMap::new();
    let mut bytes = 0;
    let name = file.name.clone();
    let left_out = file.read_lines(|lines| {
        while let Some((number, (key, content))) = next_item(lines)? {
            bytes += key.len() + content.summary.len() + ITEM_OVERHEAD_BYTES;
            if bytes > FILE_BYTES_MAX {
                return Err(io::Error::other(
                    "its keys need more than 1 GiB; import it under a prefix, and compare the prefixes",
                ));
            }
            databases.entry(number).or_default().insert(key, content);
        }
        Ok(())
    })?;

    if !left_out.is_empty() {
        output.warn(format_args!("{name}: not compared: {left_out}"))?;
    }
    if databases.len() > 1 && database.is_none() {
        output.doubt([format!(
            "{name} has several databases, and only database 0 is compared; choose one with --db N"
        )])?;
    }

    let only_database = if databases.len() == 1 { databases.pop_first().map(|(_, items)| items) } else { None };
    let items = only_database.or_else(|| databases.remove(&database.unwrap_or_default().number())).unwrap_or_default();
    let prefixed = items.keys().filter(|key| key.starts_with(prefix)).count();
    // A name can start with a prefix such as `app` by chance.
    let is_delimited = prefix.last().is_none_or(|last| !last.is_ascii_alphanumeric());
    if prefixed == 0 || prefixed < items.len() && !is_delimited {
        return Ok(Box::new(items.into_iter().map(Ok)));
    }

    if prefixed < items.len() {
        let ignored = count_of_keys(items.len() - prefixed);
        output.note(format_args!("{name}: ignored {ignored} without the prefix `{}`", escape(prefix)))?;
    }
    let prefix = prefix.to_vec();
    let strip = move |(key, content): Item| Some(Ok((key.strip_prefix(&*prefix)?.to_vec(), content)));
    Ok(Box::new(items.into_iter().filter_map(strip)))
}

/// Reads all lines of the next key. Returns its database, its whole name and its content.
fn next_item(lines: &mut KeyLines<impl BufRead>) -> io::Result<Option<(u8, Item)>> {
    let Some(mut record) = lines.next_record()? else { return Ok(None) };
    let mut digest = ValueDigest::default();
    digest.add(&record, Scope::Values);

    while !record.is_last() {
        let Some(next) = lines.next_record()?.filter(|next| next.key() == record.key()) else {
            let key = escape(record.key().as_bytes());
            return Err(io::Error::other(format!("the collection `{key}` lacks its last line, so it is incomplete")));
        };
        digest.add(&next, Scope::Values);
        record = next;
    }

    let summary = match &record {
        Record::String(set) => render::preview(&set.value),
        Record::Line(line) => format!("({})", line.kind.name()),
    };
    let key = record.key();
    let item = (key.as_bytes().to_vec(), Content { digest: hash_of(digest), summary });
    Ok(Some((key.database().number(), item)))
}
