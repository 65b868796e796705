//! Lists keys with the ordered index. The index only says where to look: each key is read from the hash index at the
//! page's revision, and skipped if it does not exist there.

use kvd_failpoints::failpoint;
use kvd_tree::{Tree, prefix_end};
use kvd_types::{Error, Key, ListSorted, PageItem, SortedPage, scratch};

use crate::command::names::{PAGE_BYTES_MAX, item_bytes, listed_name};
use crate::command::read::{BATCH_KEYS, get_in};
use crate::index::{At, Hashed, Index};
use crate::memory::reclaim::Reader;
use crate::ordering;
use crate::store::{Engine, EngineState, Worker};
use crate::txn::pinned::Pinned;

/// The most keys that a page in hash order reads from the tree, which takes a few milliseconds.
const HASHED_KEYS_MAX: usize = 1 << 17;

/// The number of keys that can be read from the tree and hashed in the time that a scan needs for one key.
const SCAN_COST: usize = 4;

/// If more than one key in this many has the prefix, a scan costs little more than its result.
const DENSE_SHARE: usize = 3;

/// Returns a page in byte order. `tree` must have been taken after `pinned`.
pub(crate) fn sorted_page(
    store: &EngineState,
    worker: &mut Worker,
    list: &ListSorted<'_>,
    pinned: &Pinned,
    tree: &Tree,
) -> Result<SortedPage, Error> {
    let index = store.index_of(list.prefix.database());
    let prefix = list.prefix.as_bytes();
    let after = list.after.as_ref().map(Key::as_bytes);
    let to_key =
        |name: Vec<u8>| Key::new(name).expect("a prefix of a valid key is a valid key").in_database(index.database);

    let mut page = SortedPage { revision: pinned.revision, ..SortedPage::default() };
    let mut bytes = 0;
    let mut cursor = Some(tree.seek(after.map_or(prefix, |after| after.max(prefix))));
    let mut batch: Vec<Vec<u8>> = Vec::with_capacity(BATCH_KEYS);
    'page: while let Some(keys) = &mut cursor {
        worker.check_awaited()?;

        // A batch ends with the first key that is in a folder, because the other keys of that folder are usually skipped.
        while let Some((key, _)) = keys.next_pair().filter(|(key, _)| key.starts_with(prefix)) {
            batch.push(key.to_vec());
            if batch.len() == BATCH_KEYS || listed_name(list, key).is_some_and(|(_, is_folder)| is_folder) {
                break;
            }
        }
        if batch.is_empty() {
            break;
        }

        store.list_cache.count_examined(batch.len());
        prefetch(index, &mut worker.reader, batch.iter().map(Vec::as_slice));
        let guard = worker.reader.pin();
        for mut key in batch.drain(..) {
            let (name, is_folder) = listed_name(list, &key).expect("the key has the prefix");
            let is_new = after.is_none_or(|after| name > after);
            let found = get_in(index, &key, At(pinned.revision), pinned.now, &guard);
            if is_folder && (!is_new || found.is_some() || failpoint!(FolderOfDeletedKey)) {
                cursor = prefix_end(name).map(|end| tree.seek(&end));
            }
            if failpoint!(FolderOfDeletedKey) && is_folder && is_new && found.is_none() {
                page.prefixes.push(to_key(name.to_vec()));
            }
            if !is_new {
                continue;
            }
            let Some(found) = found else { continue };

            let count = page.items.len() + page.prefixes.len();
            let cost = item_bytes(list, name, found, is_folder);
            if count >= list.limit.max(1) || count > 0 && bytes + cost > PAGE_BYTES_MAX {
                page.after = page.items.last().map(|item| &item.key).max(page.prefixes.last()).cloned();
                break 'page;
            }

            bytes += cost;
            scratch::check(bytes + count * size_of::<PageItem>())?;
            key.truncate(name.len());
            if is_folder {
                page.prefixes.push(to_key(key));
            } else {
                page.items.push(PageItem { key: to_key(key), entry: found.listed(list.values)? });
            }
        }
    }

    // Check that the pinned revision is still valid after reading, so that a discarded version is not reported as a
    // missing key.
    pinned.check()?;
    Ok(page)
}

/// Prefetches the records of up to [`BATCH_KEYS`] keys.
pub(crate) fn prefetch<'k>(index: &Index, reader: &mut Reader, keys: impl Iterator<Item = &'k [u8]>) {
    let mut hashed = [Hashed::NONE; BATCH_KEYS];
    let count = hashed.iter_mut().zip(keys).map(|(hashed, key)| *hashed = index.hash(key)).count();
    index.prefetch(&hashed[..count], &reader.pin());
}

/// Returns whether the tree finds a page of `limit` keys in hash order faster than a scan. The tree must read all keys
/// with the prefix for each page, while a scan reads the other keys that lie between those on the page.
pub(crate) fn beats_scan(tree: &Tree, prefix: &[u8], limit: usize) -> bool {
    let matches = tree.count_prefix(prefix);
    matches <= HASHED_KEYS_MAX.min(tree.len() / DENSE_SHARE)
        && matches * matches <= SCAN_COST * limit.min(matches) * tree.len()
}

/// Returns, in hash order, about `count` keys with `prefix` whose hashes are at least `from`. The second result is the
/// hash at which the remaining keys start, if there are any.
pub(crate) fn next_in_hash_order(
    tree: &Tree,
    prefix: &[u8],
    hash_of: impl Fn(&[u8]) -> u64,
    from: u64,
    count: usize,
) -> (Vec<(u64, Vec<u8>)>, Option<u64>) {
    let for_each_key = |visit: &mut dyn FnMut(u64, &[u8])| {
        let mut keys = tree.seek(prefix);
        while let Some((key, _)) = keys.next_pair().filter(|(key, _)| key.starts_with(prefix)) {
            let hash = hash_of(key);
            if hash >= from {
                visit(hash, key);
            }
        }
    };

    // Find the last hash of the page first, so that only the keys of the page are copied.
    let mut hashes = Vec::new();
    for_each_key(&mut |hash, _| hashes.push(hash));
    let last = if hashes.len() > count { *hashes.select_nth_unstable(count - 1).1 } else { u64::MAX };

    let mut found = Vec::new();
    for_each_key(&mut |hash, key| found.extend((hash <= last).then(|| (hash, key.to_vec()))));
    found.sort_unstable();
    (found, hashes.into_iter().filter(|hash| *hash > last).min())
}

impl Engine {
    /// Returns whether an unsorted listing with this prefix and limit would use the ordered index instead of a scan. If
    /// there is no index, asks for it.
    pub fn lists_from_index(&self, worker: &mut Worker, prefix: &Key<'_>, limit: usize) -> bool {
        let ordered = ordering::wanted(self.store(worker), worker, prefix.database(), self.revision());
        ordered.current(false).is_some_and(|tree| beats_scan(&tree, prefix.as_bytes(), limit))
    }
}
