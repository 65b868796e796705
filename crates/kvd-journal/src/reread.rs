//! Reads commits back from a journal that is in use, starting at a known record.

use std::ops::{ControlFlow, RangeInclusive};
use std::sync::Arc;

use bytes::{Buf, Bytes, BytesMut};
use kvd_types::Revision;

use crate::batch::{COPIED_BYTES_MIN, Encoded, decode_effect_head, take};
use crate::batch_size::{BATCH_HEAD_BYTES, TIME_BYTES};
use crate::error::Error;
use crate::group::Group;
use crate::read::{self, Source};
use crate::record::Kind;
use crate::run::RecordAddress;
use crate::segment::{self, Header};
use crate::snapshot::Snapshots;

impl Snapshots {
    /// Reads the commits with these revisions from a standalone server's journal. They must lie in one segment, and the first
    /// of them must start the record at `record`.
    ///
    /// Fails if the segment is missing or damaged. This does not affect the journal.
    pub fn read_commits(
        &self,
        record: RecordAddress,
        revisions: RangeInclusive<Revision>,
    ) -> Result<Vec<Encoded>, Error> {
        let name: Arc<str> = segment::name(record.segment).into();
        let mut source = Source::open(self.disk(), &name)?;
        let header = Header::read(source.file(), record.segment)?;

        let mut commits = Vec::new();
        let mut last = Revision(revisions.start().0 - 1);
        let count = revisions.end().0 - last.0;
        // With an end offset, an invalid record counts as damage instead of as the end of the journal.
        let until = Some(source.len());
        read::segment(&mut source, &header, record.offset, until, &mut last, &mut |offset, head, body| {
            if head.kind == Kind::Group {
                // Copy the commits, so that they do not keep the read buffer alive.
                let mut buffer = BytesMut::new();
                let group = Group::new(&name, offset, head, revisions.clone(), body);
                group.check()?;

                group.raw(|batch| {
                    if buffer.capacity() < batch.len().min(COPIED_BYTES_MIN) {
                        buffer = BytesMut::with_capacity(COPIED_BYTES_MIN.min(group.bytes() as usize));
                    }
                    commits.push(copy(batch, &mut buffer).map_err(|what| Error::damaged(&name, offset, what))?);
                    Ok(())
                })?;
            }
            Ok(if commits.len() as u64 >= count { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
        })?;

        if (commits.len() as u64) < count {
            return Err(Error::damaged(&name, source.len(), format!("it ends before revision {}", revisions.end())));
        }
        Ok(commits)
    }
}

/// Copies a valid batch into `buffer`. Large values get allocations of their own, so that readers can share them.
fn copy(batch: &[u8], buffer: &mut BytesMut) -> Result<Encoded, &'static str> {
    let count = (&batch[12..]).get_u32_le();
    let effects = &batch[BATCH_HEAD_BYTES..];
    let time_bytes = if Encoded::starts_with_time(effects) { TIME_BYTES } else { 0 };

    let mut shared = Vec::new();
    let mut copied = 0;
    let mut rest = &effects[time_bytes..];

    while rest.len() >= COPIED_BYTES_MIN {
        let Some(value_len) = decode_effect_head(&mut rest)?.value_len() else { continue };
        let start = effects.len() - rest.len();
        let value = take(&mut rest, value_len)?;
        if value_len >= COPIED_BYTES_MIN {
            buffer.extend_from_slice(&effects[copied..start]);
            shared.push((buffer.len(), Bytes::copy_from_slice(value)));
            copied = start + value_len;
        }
    }

    buffer.extend_from_slice(&effects[copied..]);
    Ok(Encoded::of_parts(buffer.split().freeze(), shared, effects.len(), count))
}
