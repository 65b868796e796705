//! Consecutive commits that the writer appends together.

use bytes::{Buf, Bytes};
use kvd_types::Revision;

use crate::batch::{Batch, Encoded};
use crate::batch_size::BATCH_HEAD_BYTES;
use crate::journal_space::Reservation;

/// Encoded commits with consecutive revisions.
#[derive(Debug)]
pub struct Commits {
    first: Revision,
    count: u32,
    body: Body,
}

#[derive(Debug)]
enum Body {
    /// A single commit, which may share large values with the store.
    One(Encoded),
    /// Small commits, exactly as the journal stores them.
    Packed(Bytes),
}

/// Commits that are ready to be appended, with the space that was reserved for them.
#[derive(Debug)]
pub struct Run {
    pub(crate) commits: Commits,
    /// The Raft term, or 0 on a standalone server.
    pub(crate) term: u32,
    pub(crate) reservation: Reservation,
}

/// The location of a record in the journal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecordAddress {
    /// The number of the segment.
    pub segment: u64,
    pub(crate) offset: u64,
}

/// Commits that have been written, and the record that contains them.
#[derive(Debug)]
pub struct Appended {
    pub record: RecordAddress,
    pub commits: Commits,
}

impl From<Batch> for Run {
    fn from(Batch { revision, term, mut encoded, reservation }: Batch) -> Run {
        encoded.stamp(revision);
        Run { commits: Commits { first: revision, count: 1, body: Body::One(encoded) }, term, reservation }
    }
}

impl Run {
    pub fn commits(&self) -> &Commits {
        &self.commits
    }
}

impl Commits {
    /// Wraps `count` complete batches that contain no large value.
    pub(crate) fn packed(first: Revision, count: u32, bytes: Bytes) -> Commits {
        Commits { first, count, body: Body::Packed(bytes) }
    }

    pub fn first(&self) -> Revision {
        self.first
    }

    pub fn count(&self) -> u64 {
        u64::from(self.count)
    }

    /// Returns the size of the commits in the journal, excluding the record's header.
    pub fn bytes(&self) -> u64 {
        match &self.body {
            Body::One(encoded) => encoded.len() as u64,
            Body::Packed(bytes) => bytes.len() as u64,
        }
    }

    /// Separates the commits. The results share this value's memory.
    pub fn into_each(self) -> impl Iterator<Item = (Revision, Encoded)> {
        let (single, mut rest) = match self.body {
            Body::One(encoded) => (Some(encoded), Bytes::new()),
            Body::Packed(bytes) => (None, bytes),
        };

        let packed = std::iter::from_fn(move || {
            let mut head = rest.get(size_of::<Revision>()..BATCH_HEAD_BYTES)?;
            let len = head.get_u32_le() as usize;
            let count = head.get_u32_le();
            rest.advance(BATCH_HEAD_BYTES);
            Some(Encoded::of_parts(rest.split_to(len), Vec::new(), len, count))
        });

        (self.first.0..).map(Revision).zip(single.into_iter().chain(packed))
    }

    /// Returns the commits' bytes in the journal, as consecutive slices.
    pub(crate) fn parts(&self) -> impl Iterator<Item = &[u8]> {
        let (single, packed) = match &self.body {
            Body::One(encoded) => (Some(encoded), None),
            Body::Packed(bytes) => (None, Some(&bytes[..])),
        };
        single.into_iter().flat_map(Encoded::parts).chain(packed)
    }
}
