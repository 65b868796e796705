//! Reads and writes the safeguards that a data directory records in its ready files.

use std::path::Path;

use anyhow::Context;
use kvd_config::Loaded;

use super::{Instance, Ready, Safeguards, Sources};

impl Safeguards {
    /// Returns the safeguards of the server that wrote `ready`.
    pub(super) fn of_server(ready: &Ready) -> Safeguards {
        let mut safeguards = ready.safeguards.clone().unwrap_or_default();
        if let Some(file) = ready.sources.as_ref().and_then(Sources::recorded_tokens_file) {
            safeguards.require_tokens(file);
        }
        safeguards
    }

    /// Returns the safeguards with which the store in `dir` was last served, as far as they are known.
    pub(crate) fn of_store(dir: &Path) -> anyhow::Result<Safeguards> {
        let ready = Ready::of_store(&Instance::new(dir))?;
        let mut safeguards = ready.as_ref().map_or_default(Safeguards::of_server);
        safeguards.infer_history(dir);
        Ok(safeguards)
    }

    /// Makes these safeguards apply to the new store in `dir`.
    pub(crate) fn pass_to(&self, dir: &Path) -> anyhow::Result<()> {
        let ready = Ready { safeguards: Some(self.clone()), ..Ready::default() };
        ready.write_as_last(&Instance::new(dir)).context("cannot record the settings that the data needs")
    }
}

/// Fails if a server with this configuration would weaken the safeguards of the store in its data directory by accident.
pub(crate) fn check_safeguards(loaded: &Loaded) -> anyhow::Result<()> {
    if loaded.config.durability.is_none() {
        return Ok(());
    }
    Ok(Safeguards::of_store(&loaded.config.data_dir)?.check_start(loaded)?)
}
