//! The server's script cache, keyed by SHA-1. Scripts are neither persisted nor replicated: after a restart or
//! failover, a client gets NOSCRIPT and sends the source again.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::rc::Rc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use kvd_resp::parse::{Request, Requests};
use kvd_script::{Digest, Pool, Script};
use kvd_store::locked;

use crate::state::ServerState;

/// The capacity of the script cache, in bytes.
const BYTES_MAX: usize = 16 << 20;

/// The maximum script size in bytes. Eviction frees at least this much space.
const SCRIPT_BYTES_MAX: usize = BYTES_MAX / 4;

/// The memory overhead of a cached script, in bytes.
const OVERHEAD_BYTES: usize = 256;

/// The number of scripts that a thread can find by their source without computing its SHA-1.
const RECENT_MAX: usize = 8;

/// The memory for compiled code is `memory.max` divided by this number, within the following limits.
const CODE_MEMORY_SHARE: u64 = 32;
const CODE_BYTES_MIN: u64 = 8 << 20;
const CODE_BYTES_MAX: u64 = 256 << 20;

/// Returns the memory in which all threads together keep compiled scripts and libraries.
pub(crate) fn code_bytes_max(server: &ServerState) -> usize {
    let memory_bytes_max = server.live_settings().current().memory.bytes_max();
    (memory_bytes_max / CODE_MEMORY_SHARE).clamp(CODE_BYTES_MIN, CODE_BYTES_MAX) as usize
}

/// The script cache shared by all threads.
pub(crate) struct Scripts {
    /// The compiled code of the scripts and of the function libraries.
    pub(crate) compiled: Arc<Pool>,
    entries: Mutex<Entries>,
    /// A generation counter that increases when scripts are removed, which invalidates the per-thread caches.
    generation: AtomicU64,
}

#[derive(Default)]
struct Entries {
    scripts: HashMap<Digest, (Rank, Arc<Script>)>,
    bytes: usize,
    /// The total number of scripts added.
    added: u64,
}

/// A script's eviction priority: whether it came from SCRIPT LOAD, then its insertion order. The lowest is evicted
/// first.
type Rank = (bool, u64);

/// A thread's reference to a script. The outer `Rc` avoids updating a reference count that other threads share.
pub(crate) type Handle = Rc<Arc<Script>>;

/// A per-thread script cache, which avoids locking the shared cache.
#[derive(Default)]
pub(crate) struct Cache {
    scripts: BTreeMap<Digest, Handle>,
    /// The scripts whose sources were last hashed, newest first.
    recent: Vec<Handle>,
    generation: u64,
}

/// A script that a job has cached after its SCRIPT FLUSH.
pub(crate) struct CachedScript {
    pub(crate) script: Arc<Script>,
    /// Whether the script comes from SCRIPT LOAD.
    pub(crate) is_loaded: bool,
}

impl CachedScript {
    /// Returns the script with this hexadecimal SHA-1.
    pub(crate) fn find<'c>(cached: &'c [CachedScript], digest: &[u8]) -> Option<&'c Arc<Script>> {
        let digest = Digest::parse(digest)?;
        cached.iter().map(|cached| &cached.script).find(|script| script.digest() == digest)
    }
}

/// Fails if a script is too large for the cache.
pub(crate) fn check_size(script: &Script) -> Result<(), String> {
    let len = script.text().len();
    if len > SCRIPT_BYTES_MAX {
        return Err(format!(
            "ERR a script can have at most {SCRIPT_BYTES_MAX} bytes, but this one has {len}: pass data as arguments"
        ));
    }
    Ok(())
}

fn bytes(script: &Script) -> usize {
    script.text().len() + OVERHEAD_BYTES
}

/// Returns the SHA-1 argument if the request is an EVALSHA.
pub(crate) fn digest<'r>(request: &Request<'r>) -> Option<&'r [u8]> {
    let is_named = |name: &[u8]| request.get(0).eq_ignore_ascii_case(name);
    (is_named(b"evalsha") || is_named(b"evalsha_ro")).then(|| request.from(1).next())?
}

impl Scripts {
    pub(crate) fn new(compiled: Arc<Pool>) -> Scripts {
        Scripts { compiled, entries: Mutex::default(), generation: AtomicU64::new(0) }
    }

    /// Returns the source of each cached script that these requests refer to, for a node that lacks it.
    pub(crate) fn texts(&self, requests: &Requests) -> impl Iterator<Item = Vec<u8>> {
        let digests: BTreeSet<_> = requests.iter().filter_map(|request| digest(&request)).collect();
        digests.into_iter().filter_map(|digest| self.get(digest)).map(|script| script.text().to_vec())
    }

    /// Caches scripts received from another node. Fails if this version rejects one of them.
    pub(crate) fn adopt<'t>(&self, mut texts: impl Iterator<Item = &'t [u8]>) -> Result<(), String> {
        texts.try_for_each(|text| self.add(&Arc::new(Script::new(text)?), false))
    }

    /// Returns whether the script with this hexadecimal SHA-1 is cached.
    pub(crate) fn has(&self, digest: &[u8]) -> bool {
        self.get(digest).is_some()
    }

    /// Returns the script with this hexadecimal SHA-1.
    pub(crate) fn get(&self, digest: &[u8]) -> Option<Arc<Script>> {
        let digest = Digest::parse(digest)?;
        locked(&self.entries).scripts.get(&digest).map(|(_, script)| Arc::clone(script))
    }

    pub(crate) fn count(&self) -> usize {
        locked(&self.entries).scripts.len()
    }

    /// Caches a script, evicting others if necessary. `is_loaded` is true for SCRIPT LOAD. Fails if the script is too
    /// large.
    pub(crate) fn add(&self, script: &Arc<Script>, is_loaded: bool) -> Result<(), String> {
        check_size(script)?;
        self.insert(script, is_loaded);
        Ok(())
    }

    /// Flushes the cache, and then adds scripts that have passed [`check_size`].
    pub(crate) fn replace(&self, cached: &[CachedScript]) {
        self.flush();
        for CachedScript { script, is_loaded } in cached {
            self.insert(script, *is_loaded);
        }
    }

    fn insert(&self, script: &Arc<Script>, is_loaded: bool) {
        let entries = &mut *locked(&self.entries);
        if let Some(((was_loaded, _), _)) = entries.scripts.get_mut(&script.digest()) {
            *was_loaded |= is_loaded;
            return;
        }

        if entries.bytes + bytes(script) > BYTES_MAX {
            let mut ranked: Vec<_> = entries.scripts.drain().collect();
            ranked.sort_unstable_by_key(|(_, (rank, _))| *rank);
            for (digest, (rank, script)) in ranked {
                if entries.bytes > BYTES_MAX - SCRIPT_BYTES_MAX {
                    entries.bytes -= bytes(&script);
                } else {
                    entries.scripts.insert(digest, (rank, script));
                }
            }
            self.generation.fetch_add(1, Ordering::Release); // Release: pairs with the Acquire load in `Cache::refresh`
        }

        entries.added += 1;
        entries.bytes += bytes(script);
        entries.scripts.insert(script.digest(), ((is_loaded, entries.added), Arc::clone(script)));
    }

    pub(crate) fn flush(&self) {
        *locked(&self.entries) = Entries::default();
        self.generation.fetch_add(1, Ordering::Release); // Release: pairs with the Acquire load in `Cache::refresh`
        self.compiled.clear();
    }
}

impl Cache {
    /// Empties this cache if scripts were removed from the shared cache.
    fn refresh(&mut self, all: &Scripts) {
        // Acquire: pairs with the Release increments in `insert` and `flush`.
        let generation = all.generation.load(Ordering::Acquire);
        if generation != self.generation {
            *self = Cache { generation, ..Cache::default() };
        }
    }

    /// Returns the cached script with this source. Comparing sources is much faster than hashing one.
    pub(crate) fn find_by_text(&mut self, all: &Scripts, text: &[u8]) -> Option<Handle> {
        self.refresh(all);
        if let Some(script) = self.recent.iter().find(|script| script.text() == text) {
            return Some(Rc::clone(script));
        }
        let script = self.find(all, Digest::of(text))?;
        self.recent.truncate(RECENT_MAX - 1);
        self.recent.insert(0, Rc::clone(&script));
        Some(script)
    }

    pub(crate) fn find(&mut self, all: &Scripts, digest: Digest) -> Option<Handle> {
        self.refresh(all);
        if let Some(script) = self.scripts.get(&digest) {
            return Some(Rc::clone(script));
        }
        let script = Rc::new(Arc::clone(&locked(&all.entries).scripts.get(&digest)?.1));
        self.scripts.insert(digest, Rc::clone(&script));
        Some(script)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cache_is_bounded_and_evicts_oldest_eval_scripts_first() {
        let scripts = Scripts::new(Pool::new(|| 0));
        let mut cache = Cache::default();

        let digests: Vec<Digest> = (0..20)
            .map(|n| {
                let script = Arc::new(Script::new(format!("return {n}{}", " ".repeat(1 << 20)).as_bytes()).unwrap());
                scripts.add(&script, n == 0).unwrap();
                assert!(cache.find(&scripts, script.digest()).is_some() && locked(&scripts.entries).bytes <= BYTES_MAX);
                script.digest()
            })
            .collect();

        assert_eq!([0, 1, 18].map(|n| cache.find(&scripts, digests[n]).is_some()), [true, false, true]);
    }

    #[test]
    fn script_is_found_by_its_source_until_it_is_flushed() {
        let scripts = Scripts::new(Pool::new(|| 0));
        let mut cache = Cache::default();
        let texts: Vec<_> = (0..=RECENT_MAX).map(|n| format!("return {n}").into_bytes()).collect();
        for text in &texts {
            scripts.add(&Arc::new(Script::new(text).unwrap()), false).unwrap();
        }

        for text in texts.iter().chain(texts.iter().rev()) {
            assert_eq!(cache.find_by_text(&scripts, text).unwrap().text(), text);
        }

        scripts.flush();
        assert!(texts.iter().all(|text| cache.find_by_text(&scripts, text).is_none()));
    }
}
