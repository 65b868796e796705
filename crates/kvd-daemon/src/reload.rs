//! Reloads the configuration of a running server, and determines which changes need a restart. This module applies the
//! logging settings, and the caller applies the rest.

use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use anyhow::Context;
use kvd_config::{AvailableMemory, Config, Loaded};
use kvd_server::Supervisor;
use toml::Table;
use tracing::{error, warn};

use crate::config_source::{Candidate, ConfigSource};
use crate::daemon::open_log;
use crate::logging::Logging;
use crate::notify;

/// The settings that can change without a restart. They are also listed in `kvd reload --help` and kvd.example.toml.
const RELOADABLE: [&str; 18] = [
    "cluster.extra_secret_file",
    "cluster.nodes",
    "cluster.secret_file",
    "http.allowed_hosts",
    "http.allowed_origins",
    "limits.inbound_bytes_max",
    "log.level",
    "memory.max",
    "memory.policy",
    "resp.notify",
    "security.admin_token_file",
    "security.tokens",
    "server.stop_timeout",
    "slow_log.entries_max",
    "slow_log.threshold",
    "tls.cert",
    "tls.client_ca",
    "tls.key",
];

/// The names of the settings that CONFIG SET overrides.
type ConfigSetOverrides = Vec<&'static str>;

/// The state needed to reload the configuration and report what changed.
pub(crate) struct Reload {
    source: Arc<ConfigSource>,
    /// All settings at startup.
    started: Table,
    /// The configuration currently in effect.
    current: Mutex<Config>,
    logging: Logging,
    /// The path of the log file, if kvd manages it. Log rotation renames the file and sends SIGHUP.
    log: Option<PathBuf>,
}

impl Reload {
    pub(crate) fn new(source: Arc<ConfigSource>, loaded: &Loaded, logging: Logging, log: Option<PathBuf>) -> Reload {
        let current = Mutex::new(loaded.config.clone());
        Reload { source, started: loaded.settings.clone(), current, logging, log }
    }

    async fn read_and(
        &self,
        apply: impl FnOnce(&Config) -> anyhow::Result<ConfigSetOverrides>,
    ) -> anyhow::Result<Vec<String>> {
        let source = Arc::clone(&self.source);
        // Loading can block on DNS lookups.
        let candidate =
            tokio::task::spawn_blocking(move || source.read()).await.context("reading the configuration")??;
        self.apply(&candidate, apply)
    }

    /// Makes `candidate` the current configuration if `apply` accepts it. Returns the changed settings that need a restart.
    fn apply(
        &self,
        candidate: &Candidate,
        apply: impl FnOnce(&Config) -> anyhow::Result<ConfigSetOverrides>,
    ) -> anyhow::Result<Vec<String>> {
        let loaded = &candidate.loaded;
        let mut config = loaded.config.clone();
        let kept = self.current().retain_security_settings(&mut config);
        // The server reports the old value of a setting until the restart that applies the new value.
        for (next, current) in config.listed_settings.iter_mut().zip(&self.current().listed_settings) {
            if !RELOADABLE.contains(&next.name.as_str()) || kept.contains(&next.name.as_str()) {
                next.clone_from(current);
            }
        }

        let overridden = apply(&config)?;
        if let Err(error) = self.source.commit(candidate, &overridden) {
            error!("kvd commands will not know the server's current configuration and token files: {error:#}");
        }
        self.logging.set_level(config.log.level)?;
        if let Some(warning) = AvailableMemory::detect().warning(config.memory.max, kvd_store::expects_cluster(&config))
        {
            warn!("{warning}");
        }
        for warning in loaded.layers.months_warnings() {
            warn!("{warning}");
        }

        *self.current() = config;

        let mut changed = kvd_config::differences(&self.started, &loaded.settings);
        changed.retain(|name| !RELOADABLE.contains(&name.as_str()));
        changed.extend(kept.into_iter().map(str::to_owned));
        Ok(changed)
    }

    /// Returns the configuration for a restart within this process: `started`, with the current value of each setting in
    /// [`RELOADABLE`]. A listed node reads its configuration again, because it does not reload while it waits for its cluster.
    pub(crate) fn for_restart(&self, started: &Config) -> Config {
        let check = |config: &Config| kvd_server::check_files(config).map(|()| ConfigSetOverrides::new());
        if !started.cluster.nodes.is_empty()
            && let Err(error) = self.source.read().and_then(|candidate| self.apply(&candidate, check))
        {
            error!("cannot reload the configuration, so the previous one stays in effect: {error:#}");
        }

        let current = self.current().clone();
        let mut config = started.clone();
        config.cluster.extra_secret_file = current.cluster.extra_secret_file;
        config.cluster.nodes = current.cluster.nodes;
        config.cluster.secret_file = current.cluster.secret_file;
        config.allowed_hosts = current.allowed_hosts;
        config.allowed_origins = current.allowed_origins;
        config.limits.inbound_bytes_max = current.limits.inbound_bytes_max;
        config.uncapped_inbound_bytes_max = current.uncapped_inbound_bytes_max;
        config.memory.max = current.memory.max;
        config.memory.policy = current.memory.policy;
        config.notify = current.notify;
        config.slow_log = current.slow_log;
        config.loading_bytes_max = current.loading_bytes_max;
        config
            .shared_settings
            .extend(current.shared_settings.into_iter().filter(|(name, _)| name.starts_with("memory.")));
        config.admin_token_file = current.admin_token_file;
        config.tokens = current.tokens;
        config.is_auth_disabled = current.is_auth_disabled;
        config.stop_timeout = current.stop_timeout;
        config.tls = current.tls;
        config.listed_settings = current.listed_settings;
        config
    }

    /// Locks the current configuration. Poisoning is ignored because the value is only ever replaced in one assignment.
    fn current(&self) -> MutexGuard<'_, Config> {
        self.current.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Supervisor for Reload {
    /// If the configuration is invalid, no setting changes.
    async fn reload(
        &self,
        apply: impl FnOnce(&Config) -> anyhow::Result<ConfigSetOverrides>,
    ) -> anyhow::Result<Vec<String>> {
        notify::reloading();
        // Reopen the log even if the configuration turns out to be invalid.
        if let Some(log) = &self.log
            && let Err(error) = open_log(log).and_then(|file| Ok(self.logging.redirect_to(&file)?))
        {
            error!("cannot reopen the log, so logging continues in the old file: {error:#}");
        }
        let outcome = self.read_and(apply).await;
        notify::ready();
        outcome
    }

    fn stopping(&self) {
        notify::stopping();
    }
}
