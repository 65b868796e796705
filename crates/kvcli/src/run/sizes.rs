//! `top --largest` and `top --prefixes`, which scan a listing for the keys or prefixes that use the most memory.
//!
//! The results are exact for a store that does not change, and the client's memory does not grow with the number of keys.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, HashMap};

use indicatif::ProgressBar;
use kvd_client::{ListItem, ListOptions, ListValues};
use kvd_rest::database::Selection;
use kvd_types::{Database, LIST_ITEMS_MAX};

use super::{Connection, count_of_keys, files, select, selection};
use crate::exit::{Exit, Failure};
use crate::render::{self, Output, SizeReport, SizeRow, Usage};

/// The approximate memory for the prefixes of an unsorted scan. With more prefixes, the scan restarts in sorted order.
const GROUPS_BYTES_MAX: usize = 16 << 20;

/// The approximate memory that a prefix needs in addition to its name.
const GROUP_BYTES: usize = 96;

pub(super) fn largest(client: &Connection, output: &mut Output, prefix: &[u8], limit: usize) -> Result<Exit, Failure> {
    let scan = Scan::new(client, output, prefix)?;
    let mut ranking = Ranking::new(limit);
    for &database in &scan.databases {
        for page in scan.pages(database, false) {
            for item in &page? {
                ranking.add(database, item.key.as_bytes(), usage(item));
            }
        }
    }
    scan.print(output, ranking, None)
}

/// Groups the keys at the first `delimiter` after `prefix`. Without a delimiter, both `:` and `/` end a prefix.
pub(super) fn prefixes(
    client: &Connection,
    output: &mut Output,
    prefix: &[u8],
    delimiter: Option<&[u8]>,
    limit: usize,
) -> Result<Exit, Failure> {
    let scan = Scan::new(client, output, prefix)?;
    let mut ranking = Ranking::new(limit);
    for &database in &scan.databases {
        let group = |name: &[u8], usage| ranking.add(database, name, usage);
        sum_groups(|sorted| scan.pages(database, sorted), prefix, delimiter, GROUPS_BYTES_MAX, group)?;
    }
    scan.print(output, ranking, Some(prefix))
}

/// Calls `finished` once for each group of keys. Keys without a delimiter form a group that is named `prefix`.
///
/// An unsorted listing is cheapest for the server, but no group is complete until the listing ends. If the groups exceed
/// `bytes_max`, the function starts again with a sorted listing, in which a group is complete when the next one begins.
fn sum_groups<Pages: Iterator<Item = Result<Vec<ListItem>, Failure>>>(
    pages: impl Fn(bool) -> Pages,
    prefix: &[u8],
    delimiter: Option<&[u8]>,
    bytes_max: usize,
    mut finished: impl FnMut(&[u8], Usage),
) -> Result<(), Failure> {
    let mut groups = HashMap::<Vec<u8>, Usage>::new();
    let mut bytes = 0;
    for page in pages(false) {
        for item in page? {
            let name = group_of(item.key.as_bytes(), prefix, delimiter);
            match groups.get_mut(name) {
                Some(group) => *group += usage(&item),
                None => {
                    bytes += name.len() + GROUP_BYTES;
                    groups.insert(name.to_vec(), usage(&item));
                }
            }
        }
        if bytes > bytes_max {
            break;
        }
    }

    if bytes <= bytes_max {
        for (name, usage) in groups {
            finished(&name, usage);
        }
        return Ok(());
    }

    drop(groups);
    let mut ungrouped = Usage::default();
    let mut current = (Vec::new(), Usage::default());
    let mut finish = |name: &[u8], usage: Usage| {
        if usage.keys > 0 {
            finished(name, usage);
        }
    };
    for page in pages(true) {
        for item in page? {
            match group_of(item.key.as_bytes(), prefix, delimiter) {
                name if name == prefix => ungrouped += usage(&item),
                name if name == current.0 => current.1 += usage(&item),
                name => {
                    finish(&current.0, current.1);
                    current = (name.to_vec(), usage(&item));
                }
            }
        }
    }
    finish(&current.0, current.1);
    finish(prefix, ungrouped);
    Ok(())
}

/// Returns the key up to and including the first delimiter after `prefix`, or `prefix` if there is no such delimiter.
fn group_of<'k>(key: &'k [u8], prefix: &'k [u8], delimiter: Option<&[u8]>) -> &'k [u8] {
    let rest = key.strip_prefix(prefix).unwrap_or_default();
    let end = match delimiter {
        Some(delimiter) => {
            rest.windows(delimiter.len()).position(|text| text == delimiter).map(|at| at + delimiter.len())
        }
        None => rest.iter().position(|byte| matches!(byte, b':' | b'/')).map(|at| at + 1),
    };
    end.map_or(prefix, |end| &key[..prefix.len() + end])
}

fn usage(item: &ListItem) -> Usage {
    let value_bytes = item.meta.as_ref().expect("`Scan::pages` checks that every item has a size").size;
    Usage { keys: 1, key_bytes: item.key.as_bytes().len() as u64, value_bytes }
}

/// A scan of the keys with one prefix in the selected databases.
struct Scan<'s> {
    client: &'s Connection,
    prefix: &'s [u8],
    databases: Vec<Database>,
    progress: ProgressBar,
}

impl<'s> Scan<'s> {
    fn new(client: &'s Connection, output: &Output, prefix: &'s [u8]) -> Result<Self, Failure> {
        let databases = if client.selection == Some(Selection::All) {
            let permitted = client.whoami()?.databases;
            Database::all()
                .filter(|database| permitted.as_ref().is_none_or(|all| all.contains(&database.number())))
                .collect()
        } else {
            vec![client.selected_database().unwrap_or(Database::ZERO)]
        };
        let progress = if output.shows_progress() {
            files::styled(ProgressBar::no_length(), "{spinner} {human_pos} keys scanned, {elapsed}")
        } else {
            ProgressBar::hidden()
        };
        Ok(Scan { client, prefix, databases, progress })
    }

    /// Returns the pages of one database, with sizes but without values.
    fn pages(&self, database: Database, sorted: bool) -> impl Iterator<Item = Result<Vec<ListItem>, Failure>> {
        let client = select(self.client, Some(Selection::One(database)));
        let options = ListOptions::of_prefix(self.prefix);
        let options = ListOptions { limit: Some(LIST_ITEMS_MAX), values: ListValues::Meta, sorted, ..options };
        let mut next = Some(None::<String>);
        std::iter::from_fn(move || {
            let page = client.page(&options, next.take()?.as_deref()).map_err(Failure::from);
            Some(page.and_then(|page| {
                if page.items.iter().any(|item| item.meta.is_none()) {
                    let error =
                        anyhow::anyhow!("invalid response from the server: expected a size for each listed key");
                    return Err(Failure::new(Exit::Server, error));
                }
                next = page.cursor.map(Some);
                self.progress.inc(page.items.len() as u64);
                Ok(page.items)
            }))
        })
    }

    /// Prints the result. `grouped_below` is the scanned prefix if the rows are groups, and `None` if they are keys.
    fn print(&self, output: &mut Output, ranking: Ranking, grouped_below: Option<&[u8]>) -> Result<Exit, Failure> {
        self.progress.finish_and_clear();
        let total = ranking.total;
        let count = ranking.count;
        let shows_database = self.client.selection == Some(Selection::All);
        let rows = ranking.into_rows();
        SizeReport { rows: &rows, total, grouped_below, shows_database }.write(output)?;
        if rows.is_empty() && selection::report_pattern(output, self.prefix)? != Exit::Ok {
            return Ok(Exit::Missing);
        }
        if !output.view.is_human_readable() {
            return Ok(Exit::Ok);
        }

        let scope = match self.databases[..] {
            [database] => format!("database {}", database.number()),
            _ => format!("{} databases", self.databases.len()),
        };
        let summary =
            format!("{} with {} in {scope}", count_of_keys(total.keys as usize), render::bytes(total.bytes()));
        output.note(match grouped_below {
            _ if rows.is_empty() => format!("{scope}: {}", selection::no_match(self.prefix)),
            Some(_) if count > rows.len() as u64 => {
                format!("{summary}; the {} largest of {count} prefixes", rows.len())
            }
            _ => summary,
        })?;
        Ok(Exit::Ok)
    }
}

impl Drop for Scan<'_> {
    fn drop(&mut self) {
        self.progress.finish_and_clear();
    }
}

/// Keeps the largest rows and the total of all rows. Rows of equal size are ordered by database and name.
struct Ranking {
    limit: usize,
    /// The top of the heap is the row that is removed next.
    rows: BinaryHeap<(Reverse<u64>, u8, Vec<u8>, Usage)>,
    total: Usage,
    /// The number of rows that were added.
    count: u64,
}

impl Ranking {
    fn new(limit: usize) -> Ranking {
        Ranking { limit, rows: BinaryHeap::new(), total: Usage::default(), count: 0 }
    }

    fn add(&mut self, database: Database, name: &[u8], usage: Usage) {
        self.total += usage;
        self.count += 1;

        let size = Reverse(usage.bytes());
        let db = database.number();
        if self.rows.len() == self.limit {
            if self.rows.peek().is_none_or(|last| (size, db, name) >= (last.0, last.1, &last.2[..])) {
                return;
            }
            self.rows.pop();
        }
        self.rows.push((size, db, name.to_vec(), usage));
    }

    fn into_rows(self) -> Vec<SizeRow> {
        self.rows.into_sorted_vec().into_iter().map(|(_, db, name, usage)| SizeRow { db, name, usage }).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use kvd_client::{ItemMeta, Key};
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn group_ends_at_the_first_delimiter_after_the_prefix() {
        for (key, prefix, delimiter, group) in [
            ("user:1/name", "", None, "user:"),
            ("user:1/name", "user:", None, "user:1/"),
            ("user:1/name", "", Some("/"), "user:1/"),
            ("a::b::c", "a::", Some("::"), "a::b::"),
            ("user:1", "user:", None, "user:"),
            ("plain", "", None, ""),
            (":a", "", None, ":"),
        ] {
            assert_eq!(
                group_of(key.as_bytes(), prefix.as_bytes(), delimiter.map(str::as_bytes)),
                group.as_bytes(),
                "{key}"
            );
        }
    }

    proptest! {
        #[test]
        fn groups_are_exact_with_any_memory_limit(
            sizes in prop::collection::btree_map("p[ab:/]{0,4}", 0..100u64, 0..40),
            bytes_max in 0..1_000usize,
        ) {
            let item = |(key, size): (&String, &u64)| {
                let meta = ItemMeta { etag: None, size: *size, ttl_ms: None, content_type: None };
                ListItem::new(Key::new(key.clone().into_bytes()).unwrap(), Some(meta), None)
            };
            let pages = |sorted: bool| {
                let mut items: Vec<_> = sizes.iter().map(item).collect();
                if !sorted {
                    items.sort_by_key(|item| usage(item).value_bytes);
                }
                items.chunks(3).map(|page| Ok(page.to_vec())).collect::<Vec<_>>().into_iter()
            };
            let mut expected = BTreeMap::<Vec<u8>, Usage>::new();
            for item in sizes.iter().map(item) {
                *expected.entry(group_of(item.key.as_bytes(), b"p", None).to_vec()).or_default() += usage(&item);
            }
            let mut found = Vec::new();
            sum_groups(pages, b"p", None, bytes_max, |name, usage| found.push((name.to_vec(), usage))).unwrap();
            found.sort();
            prop_assert_eq!(found, Vec::from_iter(expected));
        }

        #[test]
        fn ranking_keeps_the_largest_rows(sizes in prop::collection::hash_map("[a-z]{2}", 0..9u64, 0..40), limit in 1..9usize) {
            let mut ranking = Ranking::new(limit);
            for (name, size) in &sizes {
                ranking.add(Database::ZERO, name.as_bytes(), Usage { keys: 1, key_bytes: 2, value_bytes: *size });
            }
            prop_assert_eq!(ranking.total.value_bytes, sizes.values().sum::<u64>());
            let mut expected = Vec::from_iter(&sizes);
            expected.sort_by_key(|(name, size)| (Reverse(**size), *name));
            let expected: Vec<_> = expected.iter().take(limit).map(|(name, _)| name.as_bytes().to_vec()).collect();
            prop_assert_eq!(ranking.into_rows().into_iter().map(|row| row.name).collect::<Vec<_>>(), expected);
        }
    }
}
