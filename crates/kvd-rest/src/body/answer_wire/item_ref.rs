//! A borrowed view of an item of a batch or list response, which the specialized encoders read.

use kvd_types::{ContentType, Entry, Etag, Key};

use crate::body::answer::{GetItem, ItemMeta, ListItem, SetItem};
use crate::collections::ValueType;
use crate::store::StoreContext;

/// The fields of an item, in the order in which they are encoded. A field that is `None` is omitted.
#[derive(Clone, Copy, Default)]
pub(super) struct ItemRef<'a> {
    pub(super) key: &'a [u8],
    pub(super) found: Option<bool>,
    pub(super) value: Option<&'a [u8]>,
    pub(super) etag: Option<Etag>,
    pub(super) details: Option<Details<'a>>,
    pub(super) value_type: Option<ValueType>,
}

/// The metadata that only reads return.
#[derive(Clone, Copy)]
pub(super) struct Details<'a> {
    pub(super) size: u64,
    pub(super) ttl_ms: Option<u64>,
    /// `None` means [`ContentType::DEFAULT`].
    pub(super) content_type: &'a Option<ContentType>,
}

impl<'a> ItemRef<'a> {
    #[inline(always)]
    fn new(key: &'a Key<'_>, meta: Option<&'a ItemMeta>) -> ItemRef<'a> {
        let details =
            meta.map(|meta| Details { size: meta.size, ttl_ms: meta.ttl_ms, content_type: &meta.content_type });
        ItemRef { key: key.as_bytes(), etag: meta.and_then(|meta| meta.etag), details, ..ItemRef::default() }
    }

    #[inline(always)]
    pub(super) fn of_get(item: &'a GetItem<'_>) -> ItemRef<'a> {
        let found = item.found.as_ref();
        ItemRef {
            found: Some(found.is_some()),
            value: found.map(|found| &found.value[..]),
            ..ItemRef::new(&item.key, found.map(|found| &found.meta))
        }
    }

    /// Returns the item that [`GetItem::new`] would build, without moving the entry.
    #[inline(always)]
    pub(super) fn of_entry(store: StoreContext, key: &'a Key<'_>, entry: Option<&'a Entry>) -> ItemRef<'a> {
        let missing = ItemRef { found: Some(false), ..ItemRef::new(key, None) };
        let Some(entry) = entry else { return missing };

        let details =
            Details { size: entry.size() as u64, ttl_ms: store.ttl_ms(entry), content_type: &entry.content_type };
        ItemRef {
            found: Some(true),
            value: Some(&entry.value),
            etag: store.etag(entry.revision),
            details: Some(details),
            ..missing
        }
    }

    #[inline(always)]
    pub(super) fn of_set(item: &'a SetItem<'_>) -> ItemRef<'a> {
        ItemRef { etag: item.etag, ..ItemRef::new(&item.key, None) }
    }

    /// Only collections have the field `type`.
    #[inline(always)]
    pub(super) fn of_list(item: &'a ListItem) -> ItemRef<'a> {
        ItemRef {
            value: item.value.as_deref(),
            value_type: item.value_type.filter(|value_type| *value_type != ValueType::String),
            ..ItemRef::new(&item.key, item.meta.as_ref())
        }
    }
}
