//! The thread that keeps the resident memory of the process close to the memory that is in use.
//!
//! `memory.max` limits the blocks that the stores allocate. The process needs more than that for three reasons:
//!
//! | Waste | Remedy |
//! |---|---|
//! | Free pages | They return to the operating system after a second, or at once near the bound. |
//! | Free blocks between used ones | Records move to denser pages. Near the bound, writers slow down until that is done. |
//! | Free parts of huge pages | The process gets no further huge pages. |
//!
//! The thread also reports the free memory of the process to the clients' budgets.
//!
//! The allocator belongs to the process, so the thread runs until the process ends. It also covers stores that are loading.

use std::sync::{LazyLock, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use kvd_alloc::{Relocator, Usage};
use kvd_config::resident_bytes_max;
use kvd_engine::{Defragmentation, Footprint, Heap};
use tracing::{debug, warn};

use crate::budget::sizes::Sizes;
use crate::budget::{self, BUFFERS, CLIENTS};
use crate::pressure::Pressure;
use crate::resident::counted_memory;
use crate::util::locked;

/// The process is near its bound if it has less left than this many bytes plus `memory.max` divided by `MARGIN_SHARE`.
const MARGIN_BYTES: u64 = 32 << 20;
const MARGIN_SHARE: u64 = 12;

/// The intervals between measurements, while a nearly full heap changes, otherwise, and without a memory limit.
const BUSY_PERIOD: Duration = Duration::from_millis(10);
const IDLE_PERIOD: Duration = Duration::from_millis(100);
const UNLIMITED_PERIOD: Duration = Duration::from_millis(400);

/// The heap counts as changing if it differs by this much from the previous measurement.
const CHANGE_BYTES: u64 = 256 << 10;

/// Waste below this size is always tolerated.
const WASTE_BYTES_MIN: u64 = 8 << 20;

/// Throttled writers may use the remaining memory divided by this number in a second, but at least `WRITE_RATE_MIN`.
const HEADROOM_SHARE: u64 = 2;
const WRITE_RATE_MIN: u64 = 1 << 20;

/// A pass moves about this many allocations even in a compact heap, because each size has a slab that is partly filled.
const FUTILE_MOVES_MAX: u64 = 2_048;

/// Below this limit, huge pages waste too large a part of the memory.
const HUGE_PAGES_LIMIT_MIN: u64 = 256 << 20;

/// The documented memory beyond the bound for each connection and each worker.
const CONNECTION_BYTES: u64 = 8 << 10;
const WORKER_BYTES: u64 = 1 << 20;

/// A member keeps this much free for the copies of admitted writes in its Raft log, which no client is charged for.
const LOG_COPIES_BYTES: u64 = 12 << 20;

/// A standalone server keeps this much free for such copies in its journal, if `memory.max` exceeds
/// `JOURNAL_COPIES_LIMIT_MIN`. A smaller store has no space for several large writes, and needs the room for its requests.
const JOURNAL_COPIES_BYTES: u64 = 4 << 20;
const JOURNAL_COPIES_LIMIT_MIN: u64 = 32 << 20;

/// Up to this `memory.max`, all memory of the clients counts towards it.
const UNEXEMPT_LIMIT_MAX: u64 = 8 << 20;

/// A node with a small `memory.max` needs about this much for each partition, up to `NODE_BYTES_MAX` above that limit.
const PARTITION_BYTES: u64 = 768 << 10;
const NODE_BYTES_MAX: u64 = 176 << 20;

/// The thread's latest measurement of the allocator's memory.
static RECENT_USAGE: Mutex<Option<Usage>> = Mutex::new(None);

/// Returns the allocator's memory as the thread has last measured it, because a measurement is too slow for every request.
pub fn recent_usage() -> Usage {
    let recent = *locked(&RECENT_USAGE);
    recent.unwrap_or_else(Usage::measure)
}

/// The stores of this process.
pub(crate) static HEAP: LazyLock<Heap> = LazyLock::new(Heap::default);

/// The settings, or `None` until the thread has started.
static SETTINGS: Mutex<Option<HeapSettings>> = Mutex::new(None);

/// The server settings that the heap's thread uses.
#[derive(Clone, Copy)]
pub struct HeapSettings {
    /// `memory.max`, or `u64::MAX` if there is no limit.
    pub memory_bytes_max: u64,
    /// Whether the memory policy evicts keys.
    pub evicts: bool,
    pub workers: usize,
    pub is_member: bool,
    pub is_partitioned: bool,
}

impl HeapSettings {
    /// Returns the sizes for the clients' budgets. Their bound includes the documented exceptions, because refusing requests
    /// would not help against those.
    fn sizes(&self, resident_bytes: u64, stores: &[Footprint]) -> Sizes {
        let memory_max = self.memory_bytes_max;
        if memory_max == u64::MAX {
            return Sizes::UNLIMITED;
        }

        let stored_bytes = stores.iter().map(|store| store.stored_bytes).sum();
        let data_bytes = memory_max.max(stored_bytes);
        let usual_bound = resident_bytes_max(data_bytes, self.is_member);
        let partition_bytes = stores.len().saturating_sub(1) as u64 * PARTITION_BYTES;
        let node_bound = (usual_bound + partition_bytes).min(data_bytes + NODE_BYTES_MAX);
        let thread_bytes = self.workers.saturating_sub(2) as u64 * WORKER_BYTES;
        let journal_bytes = if memory_max > JOURNAL_COPIES_LIMIT_MIN { JOURNAL_COPIES_BYTES } else { 0 };
        let log_bytes = if self.is_member { LOG_COPIES_BYTES } else { journal_bytes };
        let bound =
            usual_bound.max(node_bound) - log_bytes + thread_bytes + CLIENTS.accounts() as u64 * CONNECTION_BYTES;

        let evictable = if self.evicts { memory_max / 2 } else { 0 };
        let [memory_max, bound, evictable, resident, stored] =
            [memory_max, bound, evictable, resident_bytes, stored_bytes].map(|bytes| bytes as usize);
        Sizes { memory_max, bound, evictable, resident, stored, held_elsewhere: 0 }
    }

    /// Returns how much the clients may hold before they displace stored data. It is the part of the bound above `memory.max`
    /// that the program and fragmentation do not need, so a loan leaves a nearly full store room for small writes.
    fn exempt_bytes(&self) -> u64 {
        let above_limit =
            resident_bytes_max(self.memory_bytes_max, self.is_member).saturating_sub(self.memory_bytes_max);
        let bytes_max = self.memory_bytes_max.saturating_sub(UNEXEMPT_LIMIT_MAX) / 2;
        bytes_max.min(above_limit / 8 * 5)
    }

    fn publish(&self, resident_bytes: u64) {
        let stores = HEAP.footprints();
        let sizes = self.sizes(resident_bytes, &stores);
        BUFFERS.exempt_requests(self.exempt_bytes());
        Pressure::measure(self.memory_bytes_max, resident_bytes, &stores, BUFFERS.displacing_bytes()).publish();

        let held_bytes: usize = budget::all().iter().map(|budget| budget.held()).sum();
        for budget in budget::all() {
            budget.observe(Sizes { held_elsewhere: held_bytes.saturating_sub(budget.held()), ..sizes });
        }
    }

    /// Returns whether huge pages are worth their memory. With them, an empty node with 64 partitions would use twice as much.
    fn allows_huge_pages(&self) -> bool {
        !self.is_partitioned && self.memory_bytes_max >= HUGE_PAGES_LIMIT_MIN
    }
}

/// Starts the thread unless it is running, and applies `settings`. Call this before other threads start, because each of them
/// could get huge pages.
pub fn start(settings: HeapSettings) -> anyhow::Result<()> {
    if locked(&SETTINGS).replace(settings).is_some() {
        return Ok(());
    }

    let mut huge_pages = HugePages::inherited();
    huge_pages.allow(settings.allows_huge_pages());
    let run = move || Monitor::new(huge_pages).run();
    thread::Builder::new().name("kvd-heap".into()).spawn(run).context("cannot start a thread")?;
    Ok(())
}

/// Changes the settings of the running thread.
pub fn change(change: impl FnOnce(&mut HeapSettings)) {
    if let Some(settings) = &mut *locked(&SETTINGS) {
        change(settings);
        settings.publish(counted_memory().bytes);
    }
}

/// Whether the process may get transparent huge pages, or `None` if kvd must not or cannot change that.
struct HugePages(Option<bool>);

impl HugePages {
    fn inherited() -> HugePages {
        HugePages(kvd_platform::are_huge_pages_allowed().then_some(true))
    }

    fn allow(&mut self, is_allowed: bool) {
        if self.0 != Some(!is_allowed) {
            return;
        }
        self.0 = Some(is_allowed);
        if let Err(error) = kvd_platform::allow_huge_pages(is_allowed) {
            warn!(%error, "cannot turn transparent huge pages off or on, so kvd can use more memory than documented");
            self.0 = None;
        }
    }
}

struct Monitor {
    relocator: Relocator,
    huge_pages: HugePages,
    pass: Option<Pass>,
    /// The fragmentation that remained after a pass that found little to move. It is in allocations that cannot move.
    immovable_bytes: u64,
}

struct Pass {
    defragmentation: Defragmentation,
    visited: u64,
    moved: u64,
    /// The heap when the pass started.
    usage: Usage,
}

impl Monitor {
    fn new(huge_pages: HugePages) -> Monitor {
        Monitor { relocator: Relocator::for_this_thread(), huge_pages, pass: None, immovable_bytes: 0 }
    }

    fn run(mut self) {
        let mut allocated_before = 0;
        loop {
            let settings = locked(&SETTINGS).expect("the settings exist before the thread starts");
            let usage = Usage::measure();
            *locked(&RECENT_USAGE) = Some(usage);
            let resident = counted_memory();
            let bound = resident_bytes_max(settings.memory_bytes_max, settings.is_member);
            let headroom = bound.saturating_sub(resident.bytes);
            let is_near_bound = headroom < settings.memory_bytes_max / MARGIN_SHARE + MARGIN_BYTES;
            let is_near_limit = resident.bytes > settings.memory_bytes_max / 4 * 3;

            if is_near_bound && usage.unused > headroom / 4 {
                kvd_alloc::release_all_unused();
            } else if usage.unused > 0 {
                kvd_alloc::release_long_unused();
            }
            settings.publish(if is_near_bound { counted_memory().bytes } else { resident.bytes });

            let unknown_bytes = resident.anonymous_bytes.saturating_sub(usage.total);
            let wastes_huge_pages = unknown_bytes > 2 * WASTE_BYTES_MIN + usage.allocated / 64;
            self.huge_pages.allow(settings.allows_huge_pages() && !wastes_huge_pages && !is_near_bound);

            let is_fragmented = self.is_fragmented(&usage, is_near_limit);
            let write_rate = (headroom / HEADROOM_SHARE).max(WRITE_RATE_MIN);
            HEAP.limit_write_rate((is_fragmented && is_near_bound).then_some(write_rate));

            if is_fragmented || self.pass.is_some() {
                self.defragment(&usage, is_near_bound);
            } else if is_near_limit
                && (is_near_bound && usage.unused > 0
                    || usage.allocated.abs_diff(allocated_before) > CHANGE_BYTES
                    || budget::all().iter().any(|budget| budget.is_in_use()))
            {
                thread::sleep(BUSY_PERIOD);
            } else if settings.memory_bytes_max == u64::MAX {
                thread::sleep(UNLIMITED_PERIOD);
            } else {
                thread::sleep(IDLE_PERIOD);
            }
            allocated_before = usage.allocated;
        }
    }

    /// Returns whether a pass is worth its time, which is proportional to the allocated memory.
    fn is_fragmented(&mut self, usage: &Usage, is_near_limit: bool) -> bool {
        self.immovable_bytes = self.immovable_bytes.min(usage.fragmented);
        let tolerated_bytes = WASTE_BYTES_MIN + usage.allocated / if is_near_limit { 32 } else { 4 };
        usage.fragmented - self.immovable_bytes > tolerated_bytes
    }

    /// Starts or continues a pass until the next measurement. Unless it is urgent, the pass takes half of a core.
    fn defragment(&mut self, usage: &Usage, is_urgent: bool) {
        let pass = self.pass.get_or_insert_with(|| Pass {
            defragmentation: HEAP.defragment(),
            visited: 0,
            moved: 0,
            usage: *usage,
        });

        let started = Instant::now();
        while started.elapsed() < BUSY_PERIOD {
            let step_started = Instant::now();
            let has_more = pass.defragmentation.advance(&mut |object| {
                let should_move = self.relocator.should_move(object);
                pass.visited += 1;
                pass.moved += u64::from(should_move);
                should_move
            });
            if !has_more {
                return self.finish_pass();
            }
            if !is_urgent {
                thread::sleep(step_started.elapsed().min(BUSY_PERIOD));
            }
        }
    }

    fn finish_pass(&mut self) {
        let Some(Pass { visited, moved, usage: before, .. }) = self.pass.take() else { return };
        let after = Usage::measure();
        debug!(visited, moved, ?before, ?after, "defragmented the heap");

        // Concurrent deletes can fragment the heap as fast as a pass compacts it, but the pass then finds much to move.
        let was_futile = moved <= FUTILE_MOVES_MAX.max(visited / 64);
        self.immovable_bytes = if was_futile { before.fragmented.min(after.fragmented) } else { 0 };
        kvd_alloc::release_all_unused();
    }
}
