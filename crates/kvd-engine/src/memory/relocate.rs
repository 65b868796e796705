//! Walks through the indexes of one store for a [`Defragmentation`](crate::Defragmentation).

use std::any::Any;

use crate::memory::heap::{Cursor, Footprint, Relocate};
use crate::memory::usage::Memory;
use crate::store::EngineState;

/// The number of buckets and allocations after which a step ends.
const VISITS_PER_STEP: usize = 1_024;

/// A snapshot or a response can keep the nodes of a collection, so that moving them duplicates them. The rest of a collection is
/// skipped once the old versions have grown by this many bytes.
const DUPLICATED_BYTES_MAX: u64 = 4 << 20;

impl Relocate for EngineState {
    fn footprint(&self) -> Footprint {
        let (mut reader, _trash) = self.collector.join();
        let memory = Memory::of(self, &mut reader);
        let visible = self.sequencer.visible().0;
        let pinned_bytes = if self.sequencer.oldest_read_point() < visible { memory.held } else { 0 };
        Footprint { stored_bytes: memory.used - memory.fixed, pinned_bytes }
    }

    fn relocate(&self, cursor: &mut Cursor, should_move: &mut dyn FnMut(&dyn Any) -> bool) -> bool {
        if self.check_open().is_err() {
            return false;
        }
        let Some(database) = self.in_use.iter().find(|database| database.number() >= cursor.database) else {
            return false;
        };
        cursor.database = database.number();

        let (mut reader, mut trash) = self.collector.join();
        let guard = reader.pin();
        let held_bytes = self.held_bytes(&guard);
        let mut visits = 0;
        while visits < VISITS_PER_STEP {
            visits += 1;
            let mut visit = |object: &dyn Any| {
                visits += 1;
                should_move(object)
            };
            let bucket = self.index_of(database).relocate(cursor.hash, cursor.part, &mut visit, &guard, &mut trash);
            if cursor.part == 0 {
                cursor.held_bytes = held_bytes;
            }

            cursor.part += 1;
            if cursor.part < bucket.parts && held_bytes < cursor.held_bytes + DUPLICATED_BYTES_MAX {
                break;
            }
            cursor.part = 0;
            cursor.hash = bucket.next_hash.unwrap_or(0);
            if bucket.next_hash.is_none() {
                cursor.database += 1;
                break;
            }
        }
        drop(guard);

        // Free the originals here if possible, because a worker's cache would reuse them for new records.
        trash.submit();
        self.collector.collect();
        self.account.free_some();
        true
    }
}
