//! Response types for batch and list requests. Their serialization is in `answer_wire`.

use bytes::Bytes;
use kvd_types::{ContentType, Entry, Etag, Key, Kind, ListValues, Page, PageItem, Revision, Set, SortedPage};
use serde::{Deserialize, Serialize};

use super::field::RevisionDef;
use crate::collections::ValueType;
use crate::path::URL_KEY_BYTES_MAX;
use crate::query::{cursor_text, sorted_cursor_text};
use crate::store::StoreContext;

/// The metadata of a key's current version.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ItemMeta {
    /// The entity tag, or `None` for an uncommitted write of the current transaction.
    pub etag: Option<Etag>,
    /// The length of a string, or the total length of a collection's names and values, in bytes.
    pub size: u64,
    /// The remaining TTL in milliseconds, or `None` if the key does not expire.
    pub ttl_ms: Option<u64>,
    /// The content type. `None` means [`ContentType::DEFAULT`].
    pub content_type: Option<ContentType>,
}

/// The value and metadata of a key that a multi-get found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Found {
    /// The metadata of the value.
    pub meta: ItemMeta,
    /// The stored value.
    pub value: Bytes,
}

/// The result for one key of a multi-get.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GetItem<'a> {
    /// The key.
    pub key: Key<'a>,
    /// The value and metadata, or `None` if the key does not exist.
    pub found: Option<Found>,
}

/// The response to `/v1/mget`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MultiGetAnswer<'a> {
    /// The revision at which all keys were read.
    pub revision: Revision,
    /// The results, in request order.
    pub items: Vec<GetItem<'a>>,
}

/// The result for one key of a multi-set.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SetItem<'a> {
    /// The key.
    pub key: Key<'a>,
    /// The new entity tag, or `None` inside a transaction, where the write has no revision yet.
    pub etag: Option<Etag>,
}

/// The response to `/v1/mset`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MultiSetAnswer<'a> {
    /// The revision of the commit, or 0 inside a transaction.
    pub revision: Revision,
    /// The number of keys that did not exist before.
    pub created: u64,
    /// The number of existing keys that were overwritten.
    pub replaced: u64,
    /// The results, in request order.
    pub items: Vec<SetItem<'a>>,
}

/// The response to `/v1/mdelete`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MultiDeleteAnswer {
    /// The revision of the commit, or 0 inside a transaction. If nothing was deleted, this is the revision at which all
    /// keys were missing.
    #[serde(with = "RevisionDef")]
    pub revision: Revision,
    /// The number of keys deleted.
    pub deleted: u64,
    /// The number of keys that did not exist.
    pub missing: u64,
}

/// One entry of a key listing.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ListItem {
    /// The key.
    pub key: Key<'static>,
    /// The key's metadata, or `None` with `values=none`.
    pub meta: Option<ItemMeta>,
    /// The value, present only with `values=full` and only for a string.
    pub value: Option<Bytes>,
    /// The type of the value, or `None` with `values=none`.
    pub value_type: Option<ValueType>,
}

/// One page of the response to `GET /v1/keys`.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ListAnswer {
    /// The revision at which the page was read.
    pub revision: Revision,
    /// The keys, in unspecified order unless sorting was requested. A page can be empty even if more pages follow.
    pub items: Vec<ListItem>,
    /// The common prefixes up to and including the delimiter, if the request has a delimiter.
    pub prefixes: Option<Vec<Key<'static>>>,
    /// The cursor for the next page, or `None` when the scan is complete.
    pub cursor: Option<String>,
}

impl ItemMeta {
    fn new(store: StoreContext, entry: &Entry) -> ItemMeta {
        ItemMeta {
            etag: store.etag(entry.revision),
            size: entry.size() as u64,
            ttl_ms: store.ttl_ms(entry),
            content_type: entry.content_type.clone(),
        }
    }
}

impl<'a> GetItem<'a> {
    pub(crate) fn new(store: StoreContext, key: &'a Key<'_>, entry: Option<Entry>) -> GetItem<'a> {
        let found = |entry: Entry| Found { meta: ItemMeta::new(store, &entry), value: entry.value };
        GetItem { key: key.borrow(), found: entry.map(found) }
    }
}

impl<'a> MultiSetAnswer<'a> {
    pub(crate) fn new(
        store: StoreContext,
        revision: Revision,
        sets: &'a [Set<'_>],
        created: usize,
        replaced: usize,
    ) -> Self {
        let item = |set: &'a Set<'_>| SetItem { key: set.key.borrow(), etag: store.etag(revision) };
        MultiSetAnswer {
            revision,
            created: created as u64,
            replaced: replaced as u64,
            items: sets.iter().map(item).collect(),
        }
    }
}

impl ListItem {
    /// Creates an item. If it has metadata, its type is that of a string.
    pub fn new(key: Key<'static>, meta: Option<ItemMeta>, value: Option<Bytes>) -> ListItem {
        let value_type = meta.is_some().then_some(ValueType::String);
        ListItem { key, meta, value, value_type }
    }

    fn of_page(store: StoreContext, values: ListValues, PageItem { key, entry }: PageItem) -> ListItem {
        if values == ListValues::None {
            return ListItem::new(key, None, None);
        }

        let meta = ItemMeta::new(store, &entry);
        let Some(collection) = entry.collection.as_ref().filter(|collection| collection.kind() != Kind::PagedString)
        else {
            let value = (values == ListValues::Full).then_some(entry.value);
            return ListItem::new(key, Some(meta), value);
        };

        // The content type shows the type to clients that do not know the field `type`.
        let value_type = ValueType::of(collection.kind());
        let meta = ItemMeta { content_type: Some(value_type.content_type()), ..meta };
        ListItem { key, meta: Some(meta), value: None, value_type: Some(value_type) }
    }
}

impl ListAnswer {
    /// Creates a page from its items.
    pub fn from_items(
        revision: Revision,
        items: impl IntoIterator<Item = ListItem>,
        prefixes: Option<Vec<Key<'static>>>,
        cursor: Option<String>,
    ) -> ListAnswer {
        ListAnswer { revision, items: items.into_iter().collect(), prefixes, cursor }
    }

    pub(crate) fn new(store: StoreContext, values: ListValues, page: Page) -> ListAnswer {
        let items = page.items.into_iter().map(|item| ListItem::of_page(store, values, item));
        ListAnswer::from_items(page.revision, items, None, page.cursor.as_ref().map(cursor_text))
    }

    /// Builds one partition's part of a list page. It has no cursor, because the node that merges the parts creates the
    /// cursor.
    pub fn of_partition(store: StoreContext, values: ListValues, page: SortedPage) -> ListAnswer {
        let items = page.items.into_iter().map(|item| ListItem::of_page(store, values, item));
        ListAnswer::from_items(page.revision, items, Some(page.prefixes), None)
    }

    /// Builds a sorted page. If possible, the page ends with a key short enough for a URL; otherwise the client must
    /// send the cursor in a header.
    pub(crate) fn sorted(
        store: StoreContext,
        values: ListValues,
        has_delimiter: bool,
        mut page: SortedPage,
    ) -> ListAnswer {
        let is_short = |key: &Key<'_>| key.len() <= URL_KEY_BYTES_MAX;
        let has_short = page.items.iter().map(|item| &item.key).chain(&page.prefixes).any(is_short);
        while has_short && page.after.as_ref().is_some_and(|after| !is_short(after)) {
            page.after = drop_last(&mut page);
            // `rest` identifies the cached keys that follow the entry just removed from the page, so it is no longer
            // valid.
            page.rest = None;
        }

        let cursor = page.after.as_ref().map(|after| sorted_cursor_text(after, page.rest));
        let items = page.items.into_iter().map(|item| ListItem::of_page(store, values, item));
        ListAnswer::from_items(page.revision, items, has_delimiter.then_some(page.prefixes), cursor)
    }
}

/// Removes the last item or prefix from a page and returns the new last key.
fn drop_last(page: &mut SortedPage) -> Option<Key<'static>> {
    if page.items.last().map(|item| &item.key) > page.prefixes.last() {
        page.items.pop();
    } else {
        page.prefixes.pop();
    }
    page.items.last().map(|item| &item.key).max(page.prefixes.last()).cloned()
}
