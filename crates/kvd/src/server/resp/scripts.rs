//! The server's script cache, keyed by SHA-1. Scripts are neither persisted nor replicated: after a restart or
//! failover, a client gets NOSCRIPT and sends the source again.

use std::collections::HashMap;
use std::rc::Rc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use kvd_script::{Digest, Script};

/// The capacity of the script cache, in bytes.
const BYTES_MAX: usize = 16 << 20;

/// The maximum script size in bytes. Eviction frees at least this much space.
const SCRIPT_BYTES_MAX: usize = BYTES_MAX / 4;

/// The memory overhead of a cached script, in bytes.
const OVERHEAD_BYTES: usize = 256;

/// The script cache shared by all threads.
#[derive(Default)]
pub(in crate::server) struct Scripts {
    known: Mutex<Known>,
    /// A generation counter that increases when scripts are removed, which invalidates the per-thread caches.
    forgotten: AtomicU64,
}

#[derive(Default)]
struct Known {
    scripts: HashMap<Digest, (Rank, Arc<Script>)>,
    bytes: usize,
    /// The total number of scripts added.
    added: u64,
}

/// A script's eviction priority: whether it came from SCRIPT LOAD, then its insertion order. The lowest is evicted
/// first.
type Rank = (bool, u64);

/// A thread's reference to a script. The outer `Rc` avoids updating a reference count that other threads share.
pub(super) type Handle = Rc<Arc<Script>>;

/// A per-thread script cache, which avoids locking the shared cache.
#[derive(Default)]
pub(super) struct Cache {
    scripts: HashMap<Digest, Handle>,
    forgotten: u64,
}

fn bytes(script: &Script) -> usize {
    script.text().len() + OVERHEAD_BYTES
}

impl Scripts {
    /// Locks the cache. Poisoning is ignored, because the data is consistent between any two statements.
    fn known(&self) -> MutexGuard<'_, Known> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns whether the script with this hexadecimal SHA-1 is cached.
    pub(super) fn has(&self, digest: &[u8]) -> bool {
        self.get(digest).is_some()
    }

    /// Returns the script with this hexadecimal SHA-1.
    pub(super) fn get(&self, digest: &[u8]) -> Option<Arc<Script>> {
        let digest = Digest::parse(digest)?;
        self.known().scripts.get(&digest).map(|(_, script)| Arc::clone(script))
    }

    pub(super) fn count(&self) -> usize {
        self.known().scripts.len()
    }

    /// Caches a script, evicting others if necessary. `is_loaded` is true for SCRIPT LOAD. Fails if the script is too
    /// large.
    pub(super) fn add(&self, script: &Arc<Script>, is_loaded: bool) -> Result<(), String> {
        let len = script.text().len();
        if len > SCRIPT_BYTES_MAX {
            return Err(format!(
                "ERR a script can have at most {SCRIPT_BYTES_MAX} bytes, but this one has {len}: pass data as \
                 arguments"
            ));
        }
        let known = &mut *self.known();
        if let Some(((was_loaded, _), _)) = known.scripts.get_mut(&script.digest()) {
            *was_loaded |= is_loaded;
            return Ok(());
        }
        if known.bytes + bytes(script) > BYTES_MAX {
            let mut ranked: Vec<_> = known.scripts.drain().collect();
            ranked.sort_unstable_by_key(|(_, (rank, _))| *rank);
            for (digest, (rank, script)) in ranked {
                if known.bytes > BYTES_MAX - SCRIPT_BYTES_MAX {
                    known.bytes -= bytes(&script);
                } else {
                    known.scripts.insert(digest, (rank, script));
                }
            }
            self.forgotten.fetch_add(1, Ordering::Release); // Release: pairs with the Acquire load in `Cache::find`
        }
        known.added += 1;
        known.bytes += bytes(script);
        known.scripts.insert(script.digest(), ((is_loaded, known.added), Arc::clone(script)));
        Ok(())
    }

    pub(super) fn flush(&self) {
        *self.known() = Known::default();
        self.forgotten.fetch_add(1, Ordering::Release); // Release: pairs with the Acquire load in `Cache::find`
    }
}

impl Cache {
    pub(super) fn find(&mut self, all: &Scripts, digest: Digest) -> Option<Handle> {
        let forgotten = all.forgotten.load(Ordering::Acquire); // Acquire: pairs with the Release increments in `add` and `flush`
        if forgotten != self.forgotten {
            *self = Cache { scripts: HashMap::new(), forgotten };
        }
        if let Some(script) = self.scripts.get(&digest) {
            return Some(Rc::clone(script));
        }
        let script = Rc::new(Arc::clone(&all.known().scripts.get(&digest)?.1));
        self.scripts.insert(digest, Rc::clone(&script));
        Some(script)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cache_is_bounded_and_evicts_oldest_eval_scripts_first() {
        let (scripts, mut cache) = (Scripts::default(), Cache::default());
        let digests: Vec<Digest> = (0..20)
            .map(|n| {
                let script = Arc::new(Script::new(format!("return {n}{}", " ".repeat(1 << 20)).as_bytes()).unwrap());
                scripts.add(&script, n == 0).unwrap();
                assert!(cache.find(&scripts, script.digest()).is_some() && scripts.known().bytes <= BYTES_MAX);
                script.digest()
            })
            .collect();
        assert_eq!([0, 1, 18].map(|n| cache.find(&scripts, digests[n]).is_some()), [true, false, true]);
    }
}
