//! The `get`, `exists`, `head` and `list` commands.

use std::io::Write as _;

use kvd_client::{
    Found, GetItem, Key, ListAnswer, ListItem, ListOptions, ListValues, MultiGetAnswer, Revision, ValueType,
};
use kvd_rest::body::{Format, Message};
use kvd_types::LIST_ITEMS_MAX;

use super::selection::{self, report_missing};
use super::{Connection, nothing_to_do, print_document};
use crate::escape::escape;
use crate::exit::{Exit, Failure};
use crate::input::ListRange;
use crate::render::{self, Output, View};

pub(super) fn get(
    client: &Connection,
    output: &mut Output,
    keys: &[Key<'_>],
    rev: Option<u64>,
) -> Result<Exit, Failure> {
    let rev = rev.map(Revision);
    match (keys, output.view) {
        ([], _) => nothing_to_do(output),
        ([key], View::Human | View::Piped | View::Raw) => {
            let value = match rev {
                Some(rev) => client.get_at(key, rev)?,
                None => client.get(key)?,
            };
            match value {
                Some(value) => print_value(output, &value.bytes),
                None => report_missing(output, &[key]),
            }
        }
        _ => {
            let answer = match rev {
                Some(rev) => get_many_at(client, keys, rev)?,
                None => client.get_many(keys)?,
            };
            print_many(output, &answer)
        }
    }
}

/// Prints the keys that begin with `prefix` and their values, sorted by key. `strip` removes the prefix from the printed keys.
pub(super) fn get_prefix(
    client: &Connection,
    output: &mut Output,
    prefix: &[u8],
    strip: bool,
) -> Result<Exit, Failure> {
    let options = ListOptions { values: ListValues::Full, sorted: true, ..ListOptions::of_prefix(prefix) };
    // These formats are printed page by page, so that memory use does not grow with the store.
    let streams = matches!(output.view, View::Piped | View::Tsv | View::Raw | View::Ndjson);
    let mut first_revision = None;
    let mut items = Vec::new();
    let mut count = 0;
    let mut collections = 0;

    for page in client.pages(options) {
        let page = page?;
        first_revision.get_or_insert(page.revision);
        count += page.items.len();
        for ListItem { key, meta, value, value_type, .. } in page.items {
            if value_type.is_some_and(|value_type| value_type != ValueType::String) {
                collections += 1;
                continue;
            }
            let Some(((meta, value), rest)) = meta.zip(value).zip(key.as_bytes().strip_prefix(prefix)) else {
                let error = anyhow::anyhow!(
                    "invalid response from the server: expected keys that start with the prefix, each with its value"
                );
                return Err(Failure::new(Exit::Server, error));
            };
            let key = if strip { Key::new(rest.to_vec()).expect("it is shorter than a valid key") } else { key };
            items.push(GetItem { key, found: Some(Found { meta, value }) });
        }
        if streams {
            print_many(output, &MultiGetAnswer { revision: page.revision, items: std::mem::take(&mut items) })?;
        }
    }

    if !streams && (count > 0 || output.view.is_json()) {
        print_many(output, &MultiGetAnswer { revision: first_revision.unwrap_or_default(), items })
            .map_err(|failure| super::env::adjust_hint(failure, strip))?;
    }
    if collections > 0 {
        output.doubt([format!(
            "collections omitted: {collections}; use `kvcli export`, or `kvcli members KEY` for each"
        )])?;
    }
    selection::report_matches(output, prefix, count)
}

/// Reads keys at a past revision with one request each. The result is consistent because old versions are immutable.
fn get_many_at<'k>(
    client: &Connection,
    keys: &'k [Key<'k>],
    revision: Revision,
) -> Result<MultiGetAnswer<'k>, Failure> {
    let item = |key: &'k Key<'k>| {
        let value = client.get_at(key, revision)?;
        Ok(GetItem { key: key.borrow(), found: value.map(|value| Found { meta: value.meta, value: value.bytes }) })
    };
    Ok(MultiGetAnswer { revision, items: keys.iter().map(item).collect::<Result<_, Failure>>()? })
}

/// Prints the keys that were found with their values, and reports the missing keys.
pub(super) fn print_many(output: &mut Output, answer: &MultiGetAnswer<'_>) -> Result<Exit, Failure> {
    let found = || answer.items.iter().filter_map(|item| Some((item, &item.found.as_ref()?.value)));
    match output.view {
        View::Json | View::Ndjson => output.json(&answer.encode(Format::Json, false))?,
        View::Raw => found().try_for_each(|(_, value)| output.out.write_all(value))?,
        View::Human | View::Table => {
            let pairs = found().map(|(item, value)| (item.key.as_bytes(), &value[..]));
            render::pair_table(&mut output.out, output.width, pairs)?;
        }
        View::Env => super::env::print(output, found().map(|(item, value)| (item.key.as_bytes(), &value[..])))?,
        View::Piped | View::Tsv => {
            found().try_for_each(|(item, value)| output.pair(item.key.as_bytes(), value))?;
        }
    }
    let missing: Vec<&Key<'_>> =
        answer.items.iter().filter(|item| item.found.is_none()).map(|item| &item.key).collect();
    report_missing(output, &missing)
}

/// Prints a single value. On a terminal, binary data is shown as a hex dump.
pub(super) fn print_value(output: &mut Output, value: &[u8]) -> Result<Exit, Failure> {
    if output.view != View::Human {
        output.out.write_all(value)?;
    } else if render::is_text(value) {
        output.out.write_all(value)?;
        if !value.ends_with(b"\n") {
            output.out.write_all(b"\n")?;
        }
    } else {
        render::hexdump(&mut output.out, value)?;
        output.note(format_args!("{} bytes of binary data; use -o raw to print them unmodified", value.len()))?;
    }
    Ok(Exit::Ok)
}

/// Checks each key with a HEAD request, so that no values are transferred.
pub(super) fn exists(client: &Connection, output: &mut Output, keys: Vec<Key<'static>>) -> Result<Exit, Failure> {
    let mut entries = Vec::with_capacity(keys.len());
    for key in keys {
        let meta = client.head(&key)?;
        entries.push((key, meta));
    }

    let found = entries.iter().map(|(key, meta)| (key, meta.is_some()));
    match (output.view, entries.len()) {
        (View::Json | View::Ndjson, _) => output.json(&render::items_without_values(&entries)?)?,
        (View::Table, _) => render::existence_table(&mut output.out, found)?,
        (View::Tsv, _) | (_, 2..) => render::existence_tsv(&mut output.out, found)?,
        _ => {}
    }

    let missing = entries.iter().filter(|(_, meta)| meta.is_none());
    selection::explain_missing(output, missing.map(|(key, _)| key))?;
    Ok(if entries.iter().all(|(_, meta)| meta.is_some()) { Exit::Ok } else { Exit::Missing })
}

pub(super) fn head(client: &Connection, output: &mut Output, key: Key<'static>) -> Result<Exit, Failure> {
    let meta = client.head(&key)?;
    match &meta {
        None if !output.view.is_json() => return report_missing(output, &[&key]),
        Some(meta) if output.view.is_human_readable() => render::rows(&mut output.out, &render::head(&key, meta))?,
        _ => {
            print_document(output, &render::item_without_value(&key, meta.as_ref())?)?;
        }
    }
    Ok(if meta.is_some() { Exit::Ok } else { Exit::Missing })
}

pub(super) fn list(
    client: &Connection,
    output: &mut Output,
    mut range: ListRange,
    null: bool,
) -> Result<Exit, Failure> {
    let keys_alone = null || matches!(output.view, View::Piped | View::Raw);
    range.options.values = if keys_alone { ListValues::None } else { ListValues::Meta };
    let no_match = match &range.after {
        Some(after) => format!("there are no matching keys after `{}`", escape(after.as_bytes())),
        None => selection::no_match(&range.options.prefix),
    };
    let prefix = range.options.prefix.clone();
    let has_key_format = range.has_key_format;
    let pages = pages(client, range);
    if output.view == View::Json {
        return list_as_one_document(pages, output, &prefix);
    }

    let out = &mut output.out;
    if output.view.is_human_readable() && !null {
        render::key_heading(out, output.colour)?;
    }

    let mut last = None;
    let mut has_more = false;
    for listing in pages {
        let listing = listing?;
        has_more = listing.cursor.is_some();
        for entry in render::in_order(listing) {
            match output.view {
                _ if null => render::key_null(out, &entry)?,
                View::Human | View::Table => render::key_columns(out, &entry)?,
                View::Tsv | View::Env => render::key_tsv(out, &entry)?,
                View::Raw => render::key_raw(out, &entry)?,
                View::Piped => render::key_line(out, &entry)?,
                View::Json | View::Ndjson => render::document(out, &render::key_json(&entry)?)?,
            }
            last = Some(entry);
        }
    }

    let is_empty = last.is_none();
    if let Some(last) = last.filter(|_| has_more && output.view.is_human_readable()) {
        // The usual escapes would name another key under --key-format.
        let after =
            if has_key_format { "and the last key".to_owned() } else { selection::prefix_argument(last.name()) };
        output.note(format_args!("more keys follow; continue with --after {after}"))?;
    }
    if is_empty && output.view.is_human_readable() {
        output.note(no_match)?;
    }
    if is_empty { report_empty_listing(output, &prefix) } else { Ok(Exit::Ok) }
}

/// Returns the pages of a range. The last page has a cursor if the range's limit has left out keys.
fn pages(client: &Connection, range: ListRange) -> impl Iterator<Item = Result<ListAnswer, kvd_client::Error>> {
    let ListRange { mut options, mut after, limit, .. } = range;
    let mut remaining = limit.unwrap_or(u64::MAX);
    let mut next = Some(None::<String>);

    std::iter::from_fn(move || {
        let cursor = next.take().filter(|_| remaining > 0)?;
        options.limit = Some(remaining.min(LIST_ITEMS_MAX as u64) as usize);
        let listing = match after.take() {
            Some(after) => client.page_after(&options, after),
            None => client.page(&options, cursor.as_deref()),
        };

        if let Ok(page) = &listing {
            let count = page.items.len() + page.prefixes.as_ref().map_or(0, Vec::len);
            remaining = remaining.saturating_sub(count as u64);
            next = page.cursor.clone().map(Some);
        }
        Some(listing)
    })
}

/// Names the command that lists the keys, if the prefix of an empty listing looks like a glob pattern.
fn report_empty_listing(output: &mut Output, prefix: &[u8]) -> Result<Exit, Failure> {
    if let Some(command) = selection::listing_command(prefix) {
        output.note(format_args!("hint: `list` takes a prefix, not a pattern; use `{command}`"))?;
    }
    Ok(if prefix.contains(&b'*') { Exit::Missing } else { Exit::Ok })
}

/// Merges all pages into one JSON document. It reports the revision of the first page, which is the oldest, and the cursor of
/// the last page.
fn list_as_one_document(
    mut pages: impl Iterator<Item = Result<ListAnswer, kvd_client::Error>>,
    output: &mut Output,
    prefix: &[u8],
) -> Result<Exit, Failure> {
    let Some(mut answer) = pages.next().transpose()? else {
        return Ok(Exit::Ok);
    };
    for page in pages {
        let page = page?;
        answer.cursor = page.cursor;
        answer.items.extend(page.items);
        if let Some(prefixes) = page.prefixes {
            answer.prefixes.get_or_insert_default().extend(prefixes);
        }
    }

    output.json(&answer.encode(Format::Json, false))?;

    let is_empty = answer.items.is_empty() && answer.prefixes.as_ref().is_none_or(Vec::is_empty);
    if is_empty { report_empty_listing(output, prefix) } else { Ok(Exit::Ok) }
}
