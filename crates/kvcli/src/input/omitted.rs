//! Tracks the data that an import leaves out, because the file lacks it or kvd cannot store it.

use std::collections::BTreeMap;
use std::fmt::{self, Display, Formatter};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use kvd_client::Libraries;

use super::item::bad;
use crate::exit::Failure;

/// Tracks whether an import file holds only part of the source store's data, and whether the user allowed that. Clones
/// share the same state.
#[derive(Clone, Default)]
pub(crate) struct Partial {
    is_allowed: bool,
    missing: Arc<OnceLock<String>>,
}

impl Partial {
    pub(crate) fn new(is_allowed: bool) -> Partial {
        Partial { is_allowed, ..Partial::default() }
    }

    /// Records which data is missing from `file`. Fails unless the user passed `--allow-partial`.
    pub(super) fn report(&self, file: &str, missing: &str, advice: &str) -> Result<(), Failure> {
        if !self.is_allowed {
            return Err(bad(file, missing)
                .hint(format!("{advice}; to load this file anyway, use `kvcli import` with --allow-partial")));
        }
        self.missing.get_or_init(|| format!("{file}: {missing}"));
        Ok(())
    }

    /// Returns a description of the data that is missing from the imported file, if any.
    pub(crate) fn missing(&self) -> Option<&str> {
        self.missing.get().map(String::as_str)
    }
}

const LIBRARY: &str = "function library";

/// Counts, by type, of the entries that are not part of the imported keys.
#[derive(Clone, Default)]
pub(crate) struct SkippedCounts {
    kinds: Arc<Mutex<BTreeMap<String, u64>>>,
    libraries: Arc<Mutex<Libraries>>,
}

impl SkippedCounts {
    pub(super) fn add(&self, kind: String) {
        *self.kinds().entry(kind).or_default() += 1;
    }

    /// Keeps a function library, which counts as skipped until it is taken.
    pub(super) fn add_library(&self, source: Vec<u8>) {
        self.add(LIBRARY.to_owned());
        self.libraries.lock().unwrap_or_else(PoisonError::into_inner).sources.insert(source);
    }

    pub(crate) fn take_libraries(&self) -> Libraries {
        self.kinds().remove(LIBRARY);
        std::mem::take(&mut self.libraries.lock().unwrap_or_else(PoisonError::into_inner))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.kinds().is_empty()
    }

    /// Returns whether any keys were skipped because their Redis database was not imported.
    pub(crate) fn has_other_databases(&self) -> bool {
        self.kinds().keys().any(|kind| kind.contains(" in database "))
    }

    fn kinds(&self) -> MutexGuard<'_, BTreeMap<String, u64>> {
        self.kinds.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Display for SkippedCounts {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let kinds: Vec<String> = self.kinds().iter().map(|(kind, count)| format!("{count} {kind}")).collect();
        f.write_str(&kinds.join(", "))
    }
}
