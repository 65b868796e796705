//! The types of collections.

/// The type of a collection. The numbers are part of the storage format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum Kind {
    Hash = 1,
    Set = 2,
    List = 3,
    SortedSet = 4,
    Stream = 5,
    /// A large string that is stored in pages, so that a write to a part of it copies only that part.
    PagedString = 6,
}

impl Kind {
    pub const ALL: [Kind; 6] = [Kind::Hash, Kind::Set, Kind::List, Kind::SortedSet, Kind::Stream, Kind::PagedString];

    pub fn from_number(number: u8) -> Option<Kind> {
        Kind::ALL.into_iter().find(|kind| *kind as u8 == number)
    }

    /// Returns the name that the TYPE command reports.
    pub fn name(self) -> &'static str {
        match self {
            Kind::Hash => "hash",
            Kind::Set => "set",
            Kind::List => "list",
            Kind::SortedSet => "zset",
            Kind::Stream => "stream",
            Kind::PagedString => "string",
        }
    }
}
