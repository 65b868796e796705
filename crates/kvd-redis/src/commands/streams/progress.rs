//! Tracks how many entries a consumer group has read, and how many it still has to read.
//!
//! The stream's ranks could give the exact lag. These rules give the values that Redis reports instead, which are unknown
//! around deleted entries.

use kvd_types::Error;
use kvd_types::collections::Contents;
use kvd_types::collections::stream::{self, Group, Header, Id};

/// The facts about a stream from which the progress of its groups follows.
pub(super) struct Extent {
    pub(super) header: Header,
    /// The ID of the first entry, or `0-0` if there is none.
    pub(super) first_id: Id,
    len: u64,
}

impl Extent {
    pub(super) fn of(contents: &Contents) -> Result<Extent, Error> {
        let first_id = stream::id_at(contents, 0)?.unwrap_or(Id::MIN);
        Ok(Extent { header: stream::header(contents)?, first_id, len: contents.len() as u64 })
    }

    fn has_deletions_from(&self, id: Id) -> bool {
        self.len > 0 && self.header.max_deleted_id != Id::MIN && id <= self.header.max_deleted_id
    }

    /// Returns the number of entries that were added up to and including `id`, if the header determines it. The stream
    /// must have entries.
    fn added_until(&self, id: Id) -> Option<u64> {
        let Header { last_id, entries_added, max_deleted_id } = self.header;
        if id == last_id {
            Some(entries_added)
        } else if id <= self.first_id && max_deleted_id < self.first_id {
            Some(entries_added - self.len + u64::from(id == self.first_id))
        } else {
            None
        }
    }

    /// Returns the group's state after the delivery of its next entry, which has this ID.
    pub(super) fn advance(&self, group: Group, id: Id) -> Group {
        let is_contiguous =
            group.last_delivered_id >= self.first_id && !self.has_deletions_from(group.last_delivered_id);
        let counted = if is_contiguous { group.entries_read.map(|read| read.saturating_add(1)) } else { None };
        Group { last_delivered_id: id, entries_read: counted.or_else(|| self.added_until(id)) }
    }

    /// Returns the number of entries that the group has not read yet. It is negative if a client has set too high a counter.
    pub(super) fn lag(&self, Group { last_delivered_id, entries_read }: Group) -> Option<i64> {
        if self.len == 0 || last_delivered_id < self.first_id && self.header.max_deleted_id < self.first_id {
            return Some(self.len.cast_signed());
        }

        let counted = if self.has_deletions_from(last_delivered_id) { None } else { entries_read };
        let read = counted.or_else(|| self.added_until(last_delivered_id))?;
        Some(self.header.entries_added.wrapping_sub(read).cast_signed())
    }
}
