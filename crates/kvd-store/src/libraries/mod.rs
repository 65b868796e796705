//! The function libraries of a store. They are not keys: each server has one copy in memory, which serves all its partitions.
//!
//! | Module | Purpose |
//! |---|---|
//! | `catalog` | The libraries, their changes and their encoding |
//! | `stored` | The file of a standalone server, and the replicated entry of a cluster |

pub(crate) mod catalog;
pub(crate) mod stored;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use arc_swap::{ArcSwap, Guard};
use kvd_cluster::{LibraryHistory, ReplicatedEntries, libraries_in};
use tracing::error;

use self::catalog::Catalog;
use crate::util::locked;

/// A server's copy of the libraries.
pub struct Libraries {
    current: ArcSwap<Catalog>,
    /// The replicated changes that have led to `current`. Both are replaced under this lock.
    history: Mutex<LibraryHistory>,
    /// The data directory of a standalone server.
    dir: Option<PathBuf>,
    /// Orders the changes that this server makes, and bounds the memory of their compilation.
    pub(crate) changing: Arc<tokio::sync::Mutex<()>>,
    /// The end of this node's lease, in microseconds since `created`.
    lease_end_us: AtomicU64,
    created: Instant,
}

impl Default for Libraries {
    fn default() -> Libraries {
        let (current, history, dir, changing, lease_end_us) = Default::default();
        Libraries { current, history, dir, changing, lease_end_us, created: Instant::now() }
    }
}

impl Libraries {
    /// Loads the libraries of a standalone server.
    pub(crate) fn open(dir: &Path) -> anyhow::Result<Libraries> {
        let current = ArcSwap::from_pointee(stored::read_libraries(dir)?);
        Ok(Libraries { current, dir: Some(dir.to_owned()), ..Libraries::default() })
    }

    /// Returns the libraries that this server knows of.
    pub fn current(&self) -> Guard<Arc<Catalog>> {
        self.current.load()
    }

    pub(crate) fn with_history(&self) -> (Arc<Catalog>, LibraryHistory) {
        let history = locked(&self.history);
        (self.current.load_full(), history.clone())
    }

    /// Stores the libraries of a standalone server durably, and then uses them. Call this on a blocking thread.
    pub(crate) fn store(&self, mut catalog: Catalog) -> io::Result<()> {
        let mut result = Ok(());
        if let Some(dir) = &self.dir {
            result = stored::write_libraries(dir, &catalog);
            if result.is_err() {
                // The file may have been replaced nevertheless.
                catalog = stored::read_libraries(dir).map_err(io::Error::other)?;
            }
        }

        self.current.store(Arc::new(catalog));
        result
    }

    /// Uses the libraries in a cluster's replicated entries.
    pub(crate) fn adopt(&self, entries: &ReplicatedEntries) {
        let Some((next, _)) = libraries_in(entries).filter(|(next, _)| *next != *locked(&self.history)) else { return };
        match stored::replicated_libraries(entries) {
            Ok(catalog) => {
                let mut history = locked(&self.history);
                self.current.store(Arc::new(catalog));
                *history = next;
            }
            Err(why) => error!("ignoring a change of the function libraries that this version cannot read: {why:#}"),
        }
    }

    pub(crate) fn extend_lease(&self, end: Instant) {
        let end_us = end.saturating_duration_since(self.created).as_micros() as u64;
        // Release: pairs with the load in `has_lease`, whose caller must see the libraries that the lease covers.
        self.lease_end_us.fetch_max(end_us, Ordering::Release);
    }

    pub(crate) fn has_lease(&self) -> bool {
        // Acquire: pairs with the update in `extend_lease`.
        self.created.elapsed() < Duration::from_micros(self.lease_end_us.load(Ordering::Acquire))
    }
}
