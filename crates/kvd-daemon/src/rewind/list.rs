//! `kvd rewind --list`: shows the range that can be rewound to, and the large deletions in it.
//!
//! A deletion can span partitions, so each store is read on a thread of its own, and their deletions are merged by time.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Mutex, PoisonError};
use std::thread;

use anyhow::Context;
use kvd_cluster::{Moment, Past};

use super::creations::Creations;
use super::deletion::Deletion;
use super::grouping::Grouping;
use super::{Progress, Stores, in_partition, shown, time};
use crate::{note, print_line};

/// The number of newest deletions that are listed.
const NEWEST_MAX: usize = 50;

/// The number of earlier deletions that are listed too. The largest are chosen.
const EARLIER_MAX: usize = 10;

/// The number of keys whose creation all stores together remember. They take about 40 MB.
const CREATIONS_MAX: usize = 800_000;

/// The number of deletions that a store's thread may read ahead.
const QUEUED_MAX: usize = 64;

/// The number of revisions between two attempts to update the progress line.
const PROGRESS_REVISIONS: u64 = 1 << 10;

pub(super) fn print(stores: &Stores) -> anyhow::Result<()> {
    let mut listing = Listing::default();
    let (first, last) = scan(stores, &mut |deletion| listing.add(deletion))?;

    let show = |moment: Moment| if stores.is_partitioned() { time(moment.time_ms) } else { shown(moment) };
    print_line(&format!("oldest     {}", show(first)))?;
    print_line(&format!("newest     {}", show(last)))?;
    if listing.omitted > 0 {
        print_line(&format!("omitted    {} earlier deletions", listing.omitted))?;
    }

    let mut deletions = listing.earlier;
    deletions.append(&mut listing.newest);
    // A gap in a member's log moves the start of the range.
    deletions.retain(|deletion| deletion.start > position(stores, first));
    deletions.sort_by_key(|deletion| deletion.start);

    for deletion in deletions {
        let target = target_before(stores, deletion.start);
        print_line(&format!("deleted    {} {}; to undo, use {target}", time(deletion.start_ms), deletion.describe()))?;

        if deletion.has_unreachable_keys {
            note(
                "kvd: warning: that target lacks the keys that were created in the same millisecond as they were deleted",
            );
        }
        if let Some(start) = deletion.earlier_start().filter(|start| *start > position(stores, first)) {
            let earlier = target_before(stores, start);
            note(&format!(
                "kvd: warning: {target} lacks a few keys that were deleted just before; to include them, use {earlier}"
            ));
        }
    }
    Ok(())
}

/// Returns the flag that selects the last moment before `position`.
fn target_before(stores: &Stores, position: u64) -> String {
    let before = position - 1;
    if stores.is_partitioned() { format!("--to-time {}", time(before)) } else { format!("--to-revision {before}") }
}

/// Returns the value by which a target names a moment.
fn position(stores: &Stores, moment: Moment) -> u64 {
    if stores.is_partitioned() { moment.time_ms } else { moment.revision.0 }
}

/// Reports the deletions of all stores, and returns the first and the last moment that can be rebuilt.
fn scan(stores: &Stores, report: &mut dyn FnMut(Deletion)) -> anyhow::Result<(Moment, Moment)> {
    let open = |partition: &Option<u16>| in_partition(*partition, stores.open(*partition));
    let pasts = stores.partitions.iter().map(open).collect::<anyhow::Result<Vec<Past>>>()?;
    let oldest = pasts.iter().map(|past| position(stores, past.oldest())).max().expect("there is a store");
    let progress = &Mutex::new(Progress::new(String::new(), false));

    let ranges = thread::scope(|scope| {
        let mut readers = Vec::new();
        let mut queues = Vec::new();
        for (past, partition) in pasts.into_iter().zip(&stores.partitions) {
            let (sender, queue) = sync_channel(QUEUED_MAX);
            let work = move || in_partition(*partition, read(stores, past, &sender, progress));
            readers.push(thread::Builder::new().spawn_scoped(scope, work).context("cannot start a thread")?);
            queues.push(queue);
        }

        let mut grouping = Grouping::default();
        for deletion in merge(&queues).filter(|deletion| deletion.start > oldest) {
            grouping.add(deletion, report);
        }
        grouping.finish(report);

        let ranges = readers.into_iter().map(|reader| reader.join().expect("reading a store does not panic"));
        ranges.collect::<anyhow::Result<Vec<_>>>()
    })?;

    // Every partition must reach back to the target, but an idle partition does not limit how recent it may be.
    let first = ranges.iter().map(|range| range.0).max_by_key(|first| first.time_ms).expect("there is a store");
    let last = ranges.iter().map(|range| range.1).max_by_key(|last| last.time_ms).expect("there is a store");
    Ok((first, last))
}

/// Sends the deletion of each commit of a store, and returns the store's range.
fn read(
    stores: &Stores,
    mut past: Past,
    deletions: &SyncSender<Deletion>,
    progress: &Mutex<Progress>,
) -> anyhow::Result<(Moment, Moment)> {
    let mut creations = Creations::new(CREATIONS_MAX / stores.partitions.len());
    let range = past.scan(&mut |moment, effects| {
        if moment.revision.0.is_multiple_of(PROGRESS_REVISIONS) {
            progress.lock().unwrap_or_else(PoisonError::into_inner).reached(moment);
        }
        if let Some(deletion) = Deletion::of(effects, (position(stores, moment), moment.time_ms), &mut creations) {
            // The receiver is gone only if the command has already failed.
            _ = deletions.send(deletion);
        }
    })?;
    Ok(range)
}

/// Merges queues that are sorted by position.
fn merge(queues: &[Receiver<Deletion>]) -> impl Iterator<Item = Deletion> {
    let mut heads: Vec<Option<Deletion>> = queues.iter().map(|queue| queue.recv().ok()).collect();
    let entry = |index: usize, head: &Option<Deletion>| Some(Reverse((head.as_ref()?.start, index)));
    let mut order: BinaryHeap<_> = heads.iter().enumerate().filter_map(|(index, head)| entry(index, head)).collect();

    std::iter::from_fn(move || {
        let Reverse((_, index)) = order.pop()?;
        let next = queues[index].recv().ok();
        order.extend(entry(index, &next));
        std::mem::replace(&mut heads[index], next)
    })
}

/// The deletions to list. Frequent routine deletions cannot displace a much larger one.
#[derive(Default)]
struct Listing {
    newest: Vec<Deletion>,
    earlier: Vec<Deletion>,
    omitted: u64,
}

impl Listing {
    fn add(&mut self, deletion: Deletion) {
        self.newest.push(deletion);
        if self.newest.len() > NEWEST_MAX {
            self.newest.sort_by_key(|deletion| deletion.start);
            self.earlier.push(self.newest.remove(0));
        }

        if self.earlier.len() > EARLIER_MAX {
            self.earlier.sort_by_key(|deletion| Reverse((deletion.size(), deletion.start)));
            self.earlier.pop();
            self.omitted += 1;
        }
    }
}
