//! Reads the shared journal, and restores its copies to the segments of a replica.

use std::collections::BTreeMap;
use std::io::{ErrorKind, IoSlice};
use std::sync::Arc;

use bytes::Bytes;
use kvd_failpoints::failpoint;
use kvd_types::Epoch;

use super::format::{self, CopyHeader, HEADER_BYTES, NAMES};
use super::overlay::{Overlay, Patches};
use crate::disk::Disk;
use crate::error::Error;
use crate::group::Group;
use crate::record::{ALIGN, HEAD_BYTES, RecordHeader, Salt};
use crate::recover::{Load, ReplayProgress, check_member};
use crate::segment::{self, Header};
use crate::snapshot::Snapshot;

/// The copies in a node's shared journal.
#[derive(Default)]
pub struct Redo {
    /// The copies by partition and segment number.
    copies: BTreeMap<u16, BTreeMap<u64, Vec<(CopyHeader, Bytes)>>>,
    /// The reason why copies may be missing.
    gap: Option<Gap>,
}

enum Gap {
    Missing { file: &'static str },
    Damaged { file: &'static str, offset: u64, what: String },
}

impl Redo {
    /// Reads the shared journal in a node's directory. A missing or damaged file is not an error yet, because no replica may
    /// need it. See [`check`](Redo::check).
    pub fn read(node: &dyn Disk) -> Result<Redo, Error> {
        let mut redo = Redo::default();
        for file in NAMES {
            match redo.read_file(node, file) {
                Err(Error::Damaged { offset, what, .. }) => redo.gap = Some(Gap::Damaged { file, offset, what }),
                read => read?,
            }
        }
        Ok(redo)
    }

    /// Returns the state of a shared journal that is not available.
    pub fn missing() -> Redo {
        Redo { copies: BTreeMap::new(), gap: Some(Gap::Missing { file: NAMES[0] }) }
    }

    fn read_file(&mut self, node: &dyn Disk, name: &'static str) -> Result<(), Error> {
        let file = match node.open(name) {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                self.gap = Some(Gap::Missing { file: name });
                return Ok(());
            }
            file => file.map_err(Error::trying("open", name))?,
        };

        let Some((salt, size)) = format::read_header(&*file, name)? else { return Ok(()) };
        let found = file.size().map_err(Error::reading("measure", name, 0))?;
        let mut bytes = vec![0; found.min(size) as usize];
        file.read_at(0, &mut bytes).map_err(Error::reading("read", name, 0))?;

        let bytes = Bytes::from(bytes);
        let mut offset = HEADER_BYTES as usize;
        while let Some(body) = body_at(&bytes, salt, offset) {
            self.add(&body).ok_or_else(|| Error::damaged(name, offset as u64, "a copy extends beyond its record"))?;
            offset += HEAD_BYTES + body.len();
        }

        // A record is written only after the previous one was synced. So only the last record can be torn.
        let mut later_offsets = (offset + 1..bytes.len()).filter(|at| at.is_multiple_of(ALIGN as usize));
        if later_offsets.any(|at| head_at(&bytes, salt, at).is_some()) {
            return Err(Error::damaged(name, offset as u64, "an invalid record is followed by a valid one"));
        }
        if found != size {
            return Err(Error::damaged(name, found, format!("it was created with {size} bytes")));
        }
        Ok(())
    }

    fn add(&mut self, body: &Bytes) -> Option<()> {
        let mut offset = 0;
        while offset < body.len() {
            let copy = CopyHeader::decode(&body[offset..])?;
            let start = offset + CopyHeader::BYTES;
            offset = start.checked_add(copy.len as usize).filter(|end| *end <= body.len())?;
            let segment_copies = self.copies.entry(copy.partition).or_default().entry(copy.segment).or_default();
            segment_copies.push((copy, body.slice(start..offset)));
        }
        Some(())
    }

    /// Fails if the shared journal is missing or damaged, and may have held the only durable copy of this replica's last writes.
    pub fn check(&self, replica: &Arc<dyn Disk>) -> Result<(), Error> {
        let Some(gap) = &self.gap else { return Ok(()) };

        let names = replica.list().map_err(Error::trying("list", &replica.location()))?;
        let Some(last) = segment::numbers(&names).pop() else { return Ok(()) };
        let file = replica.open(&segment::name(last)).map_err(Error::trying("open", &segment::name(last)))?;
        if !Header::read(&*file, last)?.is_shared || check_member(Arc::clone(replica), &mut Discard)?.report.clean {
            return Ok(());
        }

        Err(match gap {
            Gap::Missing { file } => Error::Missing {
                file: format!("the node's {file}"),
                what: "the replica was not shut down cleanly, and its last writes may be only there".to_owned(),
            },
            Gap::Damaged { file, offset, what } => Error::damaged(&format!("the node's {file}"), *offset, what.clone()),
        })
    }

    /// Durably restores the copies of a replica, which must not be open. This can be repeated after a crash.
    pub fn replay(&self, partition: u16, replica: &dyn Disk) -> Result<(), Error> {
        for (name, patches) in self.patches(partition, replica)? {
            let file = replica.open_to_write(&name).map_err(Error::trying("open", &name))?;
            for (offset, bytes) in patches {
                file.write_at(offset, &mut [IoSlice::new(&bytes)]).map_err(Error::io("write", &name))?;
            }
            if !failpoint!(ReplayNotSynced) {
                file.sync().map_err(Error::io("sync", &name))?;
            }
        }
        Ok(())
    }

    /// Returns a view of a replica's directory in which the copies are restored, without changing any file.
    pub fn overlay(&self, partition: u16, replica: Arc<dyn Disk>) -> Result<Arc<dyn Disk>, Error> {
        Ok(Arc::new(Overlay { patches: self.patches(partition, &*replica)?, disk: replica }))
    }

    /// Returns the copies that belong in the replica's current files, by file name.
    fn patches(&self, partition: u16, replica: &dyn Disk) -> Result<BTreeMap<String, Patches>, Error> {
        let mut patches = BTreeMap::new();
        for (number, copies) in self.copies.get(&partition).into_iter().flatten() {
            let name = segment::name(*number);
            let file = match replica.open(&name) {
                // The segment was purged, or the replica was replaced.
                Err(error) if error.kind() == ErrorKind::NotFound => continue,
                file => file.map_err(Error::trying("open", &name))?,
            };

            let header = match Header::read(&*file, *number) {
                // Recovery reports the damage if it needs this segment.
                Err(Error::Damaged { .. }) => continue,
                header => header?,
            };

            // A segment is cut at the end of its valid records when its successor is created.
            let size = file.size().map_err(Error::reading("measure", &name, 0))?;
            let applies = |(copy, _): &&(CopyHeader, Bytes)| {
                (copy.is_from(&header) || failpoint!(ReplayIntoAnySegment))
                    && copy.offset.checked_add(copy.len.into()).is_some_and(|end| end <= size)
            };
            let segment_patches = copies.iter().filter(applies).map(|(copy, bytes)| (copy.offset, bytes.clone()));
            patches.insert(name, segment_patches.collect());
        }

        Ok(patches)
    }
}

fn head_at(file: &[u8], salt: Salt, offset: usize) -> Option<RecordHeader> {
    RecordHeader::parse(file.get(offset..)?.first_chunk()?, salt, offset as u64)
}

/// Returns the body of the record at `offset`, if that record is valid.
fn body_at(file: &Bytes, salt: Salt, offset: usize) -> Option<Bytes> {
    let head = head_at(file, salt, offset)?;
    let body = file.get(offset + HEAD_BYTES..)?.get(..head.body_len as usize)?;
    (salt.sum(offset as u64, [body]) == head.body_sum).then(|| file.slice_ref(body))
}

/// A loader that keeps nothing.
struct Discard;

impl Load for Discard {
    fn begin(&mut self, _: Epoch, _: Option<&Snapshot>) -> Result<(), Error> {
        Ok(())
    }

    fn group(&mut self, _: Group, _: ReplayProgress) -> Result<(), Error> {
        Ok(())
    }
}
