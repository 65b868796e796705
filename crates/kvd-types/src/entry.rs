//! One version of a key, and its value of any type.

use std::borrow::Cow;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::ops::Range;

use bytes::Bytes;

use crate::{Collection, CollectionRef, ContentType, Expiry, Kind, Revision};

/// One version of a key: its value and metadata.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The string, shared with the store. It is empty if the key has a collection.
    pub value: Bytes,
    /// The collection, or `None` if the key has a plain string. It can be a paged string, except in the reply to
    /// `MultiGet`, `GetAt` or a listing with values.
    pub collection: Option<Collection>,
    /// The content type. `None` means [`ContentType::DEFAULT`].
    pub content_type: Option<ContentType>,
    /// When the value expires, or `None` if it never does.
    pub expiry: Option<Expiry>,
    /// The revision that wrote this version.
    pub revision: Revision,
}

impl Entry {
    /// Returns the name of the value's type, as the TYPE command reports it.
    pub fn type_name(&self) -> &'static str {
        self.collection.as_ref().map_or("string", |collection| collection.kind().name())
    }

    /// Returns the length of the string, or the total length of the collection's names and values, in bytes.
    pub fn size(&self) -> usize {
        self.collection.as_ref().map_or(self.value.len(), |collection| collection.member_bytes())
    }

    /// Turns a paged string into a plain one. Other values stay as they are.
    #[inline]
    pub fn join_pages(&mut self) {
        if let Some(pages) = &self.collection
            && let Some(Cow::Owned(joined)) = ValueRef::from(pages).string()
        {
            self.value = joined.into();
            self.collection = None;
        }
    }

    /// Returns the length of a plain or paged string, or `None` for another type.
    #[inline]
    pub fn string_len(&self) -> Option<usize> {
        self.value_ref().string_len()
    }

    /// Borrows the string or the collection.
    pub fn value_ref(&self) -> ValueRef<'_> {
        self.collection.as_ref().map_or(ValueRef::String(&self.value), ValueRef::from)
    }
}

/// A borrowed value of any type.
#[derive(Clone, Copy)]
pub enum ValueRef<'v> {
    /// A plain string.
    String(&'v [u8]),
    /// A collection or a paged string.
    Collection(CollectionRef<'v>),
}

impl<'v> From<&'v Collection> for ValueRef<'v> {
    #[inline]
    fn from(collection: &'v Collection) -> ValueRef<'v> {
        ValueRef::Collection(collection.into())
    }
}

impl<'v> ValueRef<'v> {
    /// Returns the length of a plain or paged string, or `None` for another type.
    pub fn string_len(self) -> Option<usize> {
        match self {
            ValueRef::String(plain) => Some(plain.len()),
            ValueRef::Collection(pages) => (pages.kind() == Kind::PagedString).then(|| pages.len()),
        }
    }

    /// Returns a part of a plain or paged string. Panics if the value has another type, or is shorter than the range.
    pub fn string_range(self, range: Range<usize>) -> Cow<'v, [u8]> {
        match self {
            ValueRef::String(plain) => Cow::Borrowed(&plain[range]),
            ValueRef::Collection(pages) => {
                let mut joined = Vec::with_capacity(range.len());
                for slice in pages.slices(range) {
                    joined.extend_from_slice(slice);
                }
                Cow::Owned(joined)
            }
        }
    }

    /// Returns a fingerprint of a stream's entries and its key's `expiry`, or `None` for another type. It does not cover the
    /// consumer groups, and is valid only in this process.
    pub fn stream_fingerprint(self, expiry: Option<Expiry>) -> Option<u64> {
        let ValueRef::Collection(collection) = self else { return None };
        let mut hasher = DefaultHasher::new();
        (collection.entries_stamp()?, expiry).hash(&mut hasher);
        Some(hasher.finish())
    }

    /// Returns the whole of a plain or paged string, or `None` for another type.
    pub fn string(self) -> Option<Cow<'v, [u8]>> {
        self.string_len().map(|len| self.string_range(0..len))
    }
}
