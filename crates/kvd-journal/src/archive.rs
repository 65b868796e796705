//! Reads the snapshots and the journal of a directory that a server may be using, without locking or changing it.
//!
//! All files are opened first, so a concurrent purge cannot remove them from under the reader.

use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use kvd_types::Revision;

use crate::disk::Disk;
use crate::error::Error;
use crate::group::Group;
use crate::read::{self, Source};
use crate::record::{Kind, RecordHeader};
use crate::recover::one_store;
use crate::segment::{self, HEADER_BYTES, Header};
use crate::snapshot::{self, Snapshot};

/// The open files of a directory.
pub struct Archive {
    /// The snapshots from which the journal can be replayed, oldest first.
    pub snapshots: Vec<Snapshot>,
    /// The files that were left out because they are damaged, each with a description.
    pub damaged: Vec<(String, String)>,
    /// Consecutive segments, oldest first. There is at least one.
    segments: Vec<(Source, Header)>,
}

/// A callback that receives each record with its segment's name, its offset, and the segment's last valid revision.
type Visit<'a> = dyn FnMut(&Arc<str>, u64, &RecordHeader, Bytes, Revision) -> Result<ControlFlow<()>, Error> + 'a;

impl Archive {
    /// Opens the files. Fails if there is no readable journal, or if the files belong to two stores.
    pub fn open(disk: &dyn Disk) -> Result<Archive, Error> {
        let location = disk.location();
        let list = || disk.list().map_err(Error::trying("list", &location));
        let names = list()?;
        let mut damaged = Vec::new();

        // Returns `Ok` if the file can be left out, because it has just been purged or is damaged.
        let mut leave_out = |name: String, error| match error {
            _ if !list()?.contains(&name) => Ok(()),
            Error::Damaged { file, what, .. } => {
                damaged.push((file, what));
                Ok(())
            }
            error => Err(error),
        };

        // Open the segments, newest first, until there is a gap.
        let mut segments: Vec<(Source, Header)> = Vec::new();
        for number in segment::numbers(&names).into_iter().rev() {
            if segments.last().is_some_and(|(_, next)| next.number != number + 1) {
                break;
            }

            let name = segment::name(number);
            match Source::open(disk, &name).and_then(|source| Ok((Header::read(source.file(), number)?, source))) {
                Ok((header, source)) => segments.push((source, header)),
                Err(error) if segments.is_empty() => return Err(error),
                Err(error) => {
                    leave_out(name, error)?;
                    break;
                }
            }
        }
        segments.reverse();

        let headers: Vec<Header> = segments.iter().map(|(_, header)| *header).collect();
        let Some(base) = headers.iter().map(|header| header.base).min() else {
            let file = format!("the journal of {location}");
            return Err(Error::Missing { file, what: "there are no segments".to_owned() });
        };

        let mut snapshots = Vec::new();
        for revision in snapshot::revisions(&names).into_iter().filter(|revision| *revision >= base) {
            match Snapshot::open(disk, revision) {
                Ok(snapshot) => {
                    one_store(&location, &headers, Some(&snapshot))?;
                    snapshots.push(snapshot);
                }
                Err(error) => leave_out(snapshot::name(revision), error)?,
            }
        }

        Ok(Archive { snapshots, damaged, segments })
    }

    /// Returns whether the journal is a cluster member's Raft log.
    pub fn is_replicated(&self) -> bool {
        self.segments.last().is_some_and(|(_, header)| header.format >= crate::FORMAT_REPLICATED)
    }

    /// Returns whether the store kept older versions of keys when it last ran. Only a snapshot shows this for a cluster member.
    pub fn keeps_history(&self) -> bool {
        if self.is_replicated() {
            return self.snapshots.last().is_some_and(|snapshot| snapshot.past().is_some());
        }
        self.segments.last().is_some_and(|(_, header)| header.format == crate::FORMAT_HISTORY)
    }

    /// Returns the time of the store's first record in ms since the Unix epoch, or `None` if it has been purged.
    pub fn created_ms(&mut self) -> Result<Option<u64>, Error> {
        let mut time_ms = None;
        if self.segments[0].1.base == Revision(0) {
            self.records(0, &mut |_, _, head, _, _| {
                time_ms = Some(head.now_ms);
                Ok(ControlFlow::Break(()))
            })?;
        }
        Ok(time_ms)
    }

    /// Returns a cluster member's newest hard state. Every segment begins with the hard state, so only the last is read.
    pub fn hard_state(&mut self) -> Result<Option<Bytes>, Error> {
        let mut state = None;
        self.records(self.segments.len() - 1, &mut |_, _, head, body, _| {
            if head.kind == Kind::HardState {
                state = Some(body);
            }
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(state)
    }

    /// Verifies what a start would read: the newest intact snapshot, and the journal after it. Returns the last revision.
    pub fn verify(&mut self) -> Result<Revision, Error> {
        let mut after = Revision(0);
        for snapshot in self.snapshots.iter().rev() {
            match snapshot.check() {
                Ok(()) => {
                    after = snapshot.revision();
                    break;
                }
                Err(Error::Damaged { file, what, .. }) => self.damaged.push((file, what)),
                Err(error) => return Err(error),
            }
        }

        match self.groups(after, &mut |_, group| group.check().map(ControlFlow::Continue)) {
            // The journal does not reach back far enough to replace the damaged file.
            Err(Error::Gone { .. }) if !self.damaged.is_empty() => {
                let (file, what) = &self.damaged[0];
                Err(Error::damaged(file, 0, what.clone()))
            }
            read => read.map(|last| last.max(after)),
        }
    }

    /// Calls `visit` with each group of commits after `after` and the time at which it was written, until `visit` breaks.
    /// Returns the last revision that was read.
    ///
    /// Fails with [`Error::Gone`] at a gap, which a member's log has where the member received a snapshot.
    pub fn groups(
        &mut self,
        after: Revision,
        visit: &mut dyn FnMut(u64, Group) -> Result<ControlFlow<()>, Error>,
    ) -> Result<Revision, Error> {
        let Some(first) = self.segments.iter().rposition(|(_, header)| header.base <= after) else {
            return Err(Error::Gone { after, begins: self.segments[0].1.base });
        };
        self.records(first, &mut |name, offset, head, body, last_valid| match head.kind {
            Kind::Group => visit(head.now_ms, Group::new(name, offset, head, Revision(after.0 + 1)..=last_valid, body)),
            _ => Ok(ControlFlow::Continue(())),
        })
    }

    /// Reads the records from the segment at index `first` on, and returns the last revision that was read.
    fn records(&mut self, first: usize, visit: &mut Visit<'_>) -> Result<Revision, Error> {
        let segments = &mut self.segments[first..];
        let limits = read::valid_through(segments.iter().map(|(_, header)| header));
        let ends: Vec<_> = segments[1..].iter().map(|(_, next)| Some(next.previous_end)).chain([None]).collect();

        let mut last = segments[0].1.base;
        for (((source, header), until), last_valid) in segments.iter_mut().zip(ends).zip(limits) {
            if header.base > last_valid {
                continue;
            }
            if header.base != last {
                return Err(Error::Gone { after: last, begins: header.base });
            }

            let name: Arc<str> = source.name().into();
            let mut has_stopped = false;
            let mut end = HEADER_BYTES;
            let read = read::segment(source, header, HEADER_BYTES, until, &mut last, &mut |offset, head, body| {
                // If `visit` fails, `end` matches no offset, so its error is never taken for an incomplete record.
                end = u64::MAX;
                let flow = visit(&name, offset, head, body, last_valid)?;
                has_stopped = flow.is_break();
                end = offset + head.record_bytes();
                Ok(flow)
            });

            source.drop_buffer();
            match read {
                // The record was incomplete when it was read, and the server has since written it and later ones.
                Err(Error::Damaged { offset, .. })
                    if until.is_none() && offset == end && source.record(header.salt(), end)?.is_ok() => {}
                read => drop(read?),
            }

            last = last.min(last_valid);
            if has_stopped {
                break;
            }
        }

        Ok(last)
    }
}
