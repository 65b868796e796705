//! The configuration of a running server, read again from where it came: what of it can be put in force at once, and what
//! waits for a restart. Does the log's part itself; the server's part is done by the caller.

use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use anyhow::Context;
use toml::Table;
use tracing::{error, warn};

use crate::config::{self, AvailableMemory, Config, ConfigError, Loaded};
use crate::daemon::open_log;
use crate::logging::Logging;
use crate::notify;

/// The settings that change while a server runs. `kvd reload --help` and kvd.example.toml name them.
const AT_ONCE: [&str; 9] = [
    "http.allowed_hosts",
    "limits.inbound_bytes_max",
    "log.level",
    "memory.max",
    "security.tokens",
    "server.stop_timeout",
    "tls.cert",
    "tls.client_ca",
    "tls.key",
];

/// Reads all sources of the configuration once more.
pub(crate) type Read = dyn Fn() -> Result<Loaded, ConfigError> + Send + Sync;

/// What is needed to do it, and to say what it came to.
pub(crate) struct Reload {
    read: Arc<Read>,
    /// All settings as the server was started with them.
    started: Table,
    /// The Redis protocol's key limits at startup. They depend on whether a setting is explicit, which `started` does not show.
    started_resp_counts: [(&'static str, usize); 2],
    /// The configuration that is in force.
    in_force: Mutex<Config>,
    logging: Logging,
    /// Where the log is, if it is ours to open: who rotates it moves the file away and sends SIGHUP.
    log: Option<PathBuf>,
}

impl Reload {
    pub(crate) fn new(read: Arc<Read>, loaded: &Loaded, logging: Logging, log: Option<PathBuf>) -> Reload {
        let in_force = Mutex::new(loaded.config.clone());
        let started_resp_counts = config::counts(&loaded.config.resp_limits);
        Reload { read, started: loaded.settings.clone(), started_resp_counts, in_force, logging, log }
    }

    /// Reads the configuration and has `apply` put the server's part of it in force. Returns the settings that differ from those
    /// that the server runs with, and go on to.
    ///
    /// # Errors
    /// The configuration can't be used, and everything stays as it is.
    pub(crate) async fn run(&self, apply: impl FnOnce(&Config) -> anyhow::Result<()>) -> anyhow::Result<Vec<String>> {
        notify::reloading();
        // Whatever the configuration is like.
        if let Some(log) = &self.log
            && let Err(error) = open_log(log).and_then(|file| Ok(self.logging.go_on_in(&file)?))
        {
            error!("the log goes on in the old file: {error:#}");
        }
        let outcome = self.read_and(apply).await;
        notify::ready();
        outcome
    }

    async fn read_and(&self, apply: impl FnOnce(&Config) -> anyhow::Result<()>) -> anyhow::Result<Vec<String>> {
        let read = Arc::clone(&self.read);
        // Names of hosts are looked up, which may take its time.
        let loaded = tokio::task::spawn_blocking(move || read()).await.context("reading the configuration")??;
        let mut config = loaded.config;
        let kept = self.in_force().keep_guards(&mut config);
        apply(&config)?;
        self.logging.set_level(config.log.level)?;
        if let Some(warning) = AvailableMemory::detect().warning(config.memory.max) {
            warn!("{warning}");
        }
        let mut changed = config::differences(&self.started, &loaded.settings);
        for count @ (name, _) in config::counts(&config.resp_limits) {
            if !self.started_resp_counts.contains(&count) && !changed.iter().any(|listed| listed == name) {
                changed.push(name.to_owned());
            }
        }
        *self.in_force() = config;
        changed.retain(|name| !AT_ONCE.contains(&name.as_str()));
        changed.extend(kept.into_iter().map(str::to_owned));
        Ok(changed)
    }

    /// It is whole between any two statements.
    fn in_force(&self) -> MutexGuard<'_, Config> {
        self.in_force.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
