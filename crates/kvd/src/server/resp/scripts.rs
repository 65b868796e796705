//! The scripts that a server knows, by their SHA-1. They are no data: after a restart or a failover a client is told NOSCRIPT,
//! and sends the text again.

use std::collections::HashMap;
use std::rc::Rc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use kvd_script::{Digest, Script};

/// What all known scripts may take, in bytes.
const BYTES_MAX: usize = 16 << 20;

/// Longest script, in bytes. So much is freed when room is needed.
const SCRIPT_BYTES_MAX: usize = BYTES_MAX / 4;

/// What a known script takes beside its text, in bytes.
const OVERHEAD_BYTES: usize = 256;

/// The known scripts of a server.
#[derive(Default)]
pub(in crate::server) struct Scripts {
    known: Mutex<Known>,
    /// How often scripts were forgotten: a cache of an earlier count is void.
    forgotten: AtomicU64,
}

#[derive(Default)]
struct Known {
    scripts: HashMap<Digest, (Rank, Arc<Script>)>,
    bytes: usize,
    /// Scripts that were ever added.
    added: u64,
}

/// The lowest is forgotten first: whether SCRIPT LOAD brought the script, and when it came.
type Rank = (bool, u64);

/// A script as one thread holds it. The outer count is the thread's own, so a run writes to nothing that workers share.
pub(super) type Handle = Rc<Arc<Script>>;

/// The scripts that one thread has used, so that a known script costs it no lock.
#[derive(Default)]
pub(super) struct Cache {
    scripts: HashMap<Digest, Handle>,
    forgotten: u64,
}

fn bytes(script: &Script) -> usize {
    script.text().len() + OVERHEAD_BYTES
}

impl Scripts {
    /// It is whole between any two statements.
    fn known(&self) -> MutexGuard<'_, Known> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether the script with this SHA-1, in hexadecimal, is known.
    pub(super) fn has(&self, digest: &[u8]) -> bool {
        self.get(digest).is_some()
    }

    /// That script.
    pub(super) fn get(&self, digest: &[u8]) -> Option<Arc<Script>> {
        let digest = Digest::parse(digest)?;
        self.known().scripts.get(&digest).map(|(_, script)| Arc::clone(script))
    }

    pub(super) fn count(&self) -> usize {
        self.known().scripts.len()
    }

    /// `is_loaded`: by SCRIPT LOAD.
    ///
    /// # Errors
    /// It is too long.
    pub(super) fn add(&self, script: &Arc<Script>, is_loaded: bool) -> Result<(), String> {
        let len = script.text().len();
        if len > SCRIPT_BYTES_MAX {
            return Err(format!(
                "ERR a script has at most {SCRIPT_BYTES_MAX} bytes, this one has {len}: pass data as arguments"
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
            self.forgotten.fetch_add(1, Ordering::Release); // pairs with the load in `Cache::find`
        }
        known.added += 1;
        known.bytes += bytes(script);
        known.scripts.insert(script.digest(), ((is_loaded, known.added), Arc::clone(script)));
        Ok(())
    }

    pub(super) fn flush(&self) {
        *self.known() = Known::default();
        self.forgotten.fetch_add(1, Ordering::Release); // pairs with the load in `Cache::find`
    }
}

impl Cache {
    pub(super) fn find(&mut self, all: &Scripts, digest: Digest) -> Option<Handle> {
        let forgotten = all.forgotten.load(Ordering::Acquire); // pairs with the additions in `add` and `flush`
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
    fn memory_is_bounded_and_the_oldest_scripts_of_eval_go_first() {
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
