//! Reads and writes the safeguards that a data directory records in its ready files.

use std::path::Path;

use anyhow::Context;
use kvd_config::{ConfigError, Loaded, TOKEN_FILE};
use kvd_files::quoted;
use kvd_store::has_data;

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

        // A server of 0.6 or earlier leaves no record when it stops, so a token file beside its data may have been in use.
        let token_file = dir.join(TOKEN_FILE);
        if ready.is_none() && has_data(dir) && token_file.exists() {
            safeguards.require_tokens(&token_file);
        }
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

    let dir = &loaded.config.data_dir;
    let Err(refusal) = Safeguards::of_store(dir)?.check_start(loaded) else { return Ok(()) };
    if Ready::of_store(&Instance::new(dir))?.is_none_or(|ready| ready.launch.is_none()) {
        return Err(refusal.into());
    }

    let advice =
        format!("To start the server with all of its previous flags, run `kvd restart --data-dir {}`", quoted(dir));
    Err(ConfigError::new(format!("{refusal}\n{advice}")).into())
}
