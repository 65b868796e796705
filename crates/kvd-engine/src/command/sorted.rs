//! Lists keys in byte order. If the database has an ordered index, `indexed` reads the page. Otherwise a full scan finds
//! the next names (`names`), and names that do not fit on the page are cached for later pages (`list_cache`).
//!
//! ```text
//!  after < [ the page, at most `limit` and `PAGE_BYTES_MAX` ] < [ cached names ] < names for the next scan
//! ```
//!
//! Only names are cached. Each page reads its keys at its own revision and skips deleted keys. A key created after the
//! scan may be missed, but a key that exists throughout the listing is always returned.

use kvd_types::{Error, Key, ListSorted, PageItem, Reply, SortedPage, scratch};

use crate::command::indexed;
use crate::command::list_cache::{Name, Names, State};
use crate::command::names::{self, PAGE_BYTES_MAX, item_bytes};
use crate::command::read::{BATCH_KEYS, ReadPoint, get_in};
use crate::index::At;
use crate::ordering;
use crate::store::{Engine, EngineState, Worker};
use crate::txn::pinned::Pinned;

/// Returns the next page, read at the latest visible revision.
pub(crate) fn list(store: &EngineState, worker: &mut Worker, list: &ListSorted<'_>) -> Result<Reply, Error> {
    let read_point = ReadPoint::new(store);
    page(store, worker, list, read_point.pinned(), State::Newest).map(Reply::SortedPage)
}

/// Returns the next page, read at the revision and time of a read-only transaction.
pub(crate) fn list_at(
    store: &EngineState,
    worker: &mut Worker,
    list: &ListSorted<'_>,
    pinned: &Pinned,
) -> Result<SortedPage, Error> {
    page(store, worker, list, pinned, State::of_view(pinned))
}

fn page(
    store: &EngineState,
    worker: &mut Worker,
    list: &ListSorted<'_>,
    pinned: &Pinned,
    state: State,
) -> Result<SortedPage, Error> {
    if let Some(tree) = ordering::wanted(store, worker, list.prefix.database(), pinned.revision).current(true) {
        return indexed::sorted_page(store, worker, list, pinned, &tree);
    }

    let shown = worker.keeps_shown.then(Vec::new);
    let mut builder = PageBuilder { list, page: SortedPage::default(), bytes: 0, last_skipped: None, shown };
    builder.page.revision = pinned.revision;
    let mut names = store.list_cache.take(list, state, worker.keeps_shown);

    loop {
        let mut next = match names.take() {
            Some(names) if !names.are_used_up() => names,
            used_up => names::find(store, worker, list, builder.resume_after(), pinned, used_up)?,
        };
        let is_full = builder.fill(store, worker, &mut next, pinned)?;
        // Check that the pinned revision is still valid after reading, so that a discarded version is not reported as a
        // missing key.
        pinned.check()?;

        if let Some(shown) = builder.shown.take_if(|_| is_full || next.are_last()) {
            next.put_back(shown);
            let rest = store.list_cache.keep(list, list.after.as_ref().map_or(&[], Key::as_bytes), state, next);
            let after = if is_full { last(&builder.page).cloned() } else { None };
            return Ok(SortedPage { after, rest: Some(rest), ..builder.page });
        }
        if is_full {
            let after = last(&builder.page).expect("a full page has an item").clone();
            let rest = store.list_cache.keep(list, after.as_bytes(), state, next);
            return Ok(SortedPage { after: Some(after), rest: Some(rest), ..builder.page });
        }
        if next.are_last() {
            return Ok(builder.page);
        }
        names = Some(next);
    }
}

/// Returns the last item or folder of a page.
fn last(page: &SortedPage) -> Option<&Key<'static>> {
    page.items.last().map(|item| &item.key).max(page.prefixes.last())
}

/// A page that is being filled.
struct PageBuilder<'l> {
    list: &'l ListSorted<'l>,
    page: SortedPage,
    /// The size of the page so far, in bytes.
    bytes: usize,
    /// The last name that was skipped because its key no longer exists.
    last_skipped: Option<Key<'static>>,
    /// The key and folder names on this page. They are collected only if the listing must be able to resume from the
    /// middle of the page.
    shown: Option<Vec<Name>>,
}

impl PageBuilder<'_> {
    /// Returns the last key or folder name that was listed or skipped, after which the listing continues.
    fn resume_after(&self) -> Option<&[u8]> {
        last(&self.page).max(self.last_skipped.as_ref()).or(self.list.after.as_ref()).map(Key::as_bytes)
    }

    /// Moves entries from `names` onto the page. Returns whether the page is full and more entries follow.
    fn fill(
        &mut self,
        store: &EngineState,
        worker: &mut Worker,
        names: &mut Names,
        pinned: &Pinned,
    ) -> Result<bool, Error> {
        let index = store.index_of(self.list.prefix.database());
        for step in 0_usize.. {
            if step % BATCH_KEYS == 0 {
                indexed::prefetch(index, &mut worker.reader, names.keys());
            }

            let Some((name, key, is_folder)) = names.first() else { break };
            let guard = worker.reader.pin();
            let Some(found) = get_in(index, key, At(pinned.revision), pinned.now, &guard) else {
                if is_folder {
                    // The folder's sample key is gone, so a new scan must check whether the folder has other keys.
                    names.forget();
                    break;
                }
                self.last_skipped = names.take_first(index.database);
                continue;
            };

            let cost = item_bytes(self.list, name, found, is_folder);
            let count = self.page.items.len() + self.page.prefixes.len();
            if count >= self.list.limit.max(1) || count > 0 && self.bytes + cost > PAGE_BYTES_MAX {
                return Ok(true);
            }

            self.bytes += cost;
            scratch::check(self.bytes + count * size_of::<PageItem>())?;
            if let Some(shown) = &mut self.shown {
                shown.push((name.into(), is_folder.then(|| key.into())));
            }
            let entry = (!is_folder).then(|| found.listed(self.list.values)).transpose()?;
            drop(guard);
            match (names.take_first(index.database), entry) {
                (Some(key), Some(entry)) => self.page.items.push(PageItem { key, entry }),
                (folder, _) => self.page.prefixes.extend(folder),
            }
        }
        Ok(false)
    }
}

impl Engine {
    /// Drops the cached names of sorted listings that have not been used since the previous call. Call it periodically,
    /// because clients abandon listings without notice.
    pub fn forget_idle_lists(&self) {
        self.parts().list_cache.forget_idle();
    }
}
