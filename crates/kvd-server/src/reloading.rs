//! Handles configuration reloads, triggered by SIGHUP, by a request or by a changed file, one at a time.

use std::cell::Cell;
use std::convert::Infallible;
use std::time::Duration;

use kvd_config::Config;
use kvd_store::{Changed, FileChanges};
use tokio::signal::unix::Signal;
use tokio::sync::mpsc::UnboundedReceiver;
use tracing::{error, info, warn};

use super::state::ServerState;
use crate::state::ReloadResponder;

/// The program that runs the server.
pub trait Supervisor {
    /// Reads the configuration again and calls `apply` with it, which returns the settings that CONFIG SET still overrides.
    /// Returns the changed settings that need a restart.
    fn reload(
        &self,
        apply: impl FnOnce(&Config) -> anyhow::Result<Vec<&'static str>>,
    ) -> impl Future<Output = anyhow::Result<Vec<String>>>;

    /// Reports that the server is shutting down.
    fn stopping(&self);
}

/// Reloads the configuration on every SIGHUP or reload request. If only credentials have changed, it reads them again
/// without the configuration file, which someone may be editing.
pub(crate) async fn serve(
    supervisor: &impl Supervisor,
    mut hangup: Signal,
    mut requesters: UnboundedReceiver<ReloadResponder>,
    server: &ServerState,
    stop_timeout: &Cell<Duration>,
    mut files: FileChanges,
) -> Infallible {
    let mut current = server.config.clone();
    loop {
        let requester = tokio::select! {
            _ = hangup.recv() => None,
            Some(requester) = requesters.recv() => Some(requester),
            changed = files.next() => match changed {
                Changed::ConfigurationFile => None,
                Changed::Credentials => {
                    reload_credentials(server, &current);
                    continue;
                }
            },
        };

        let outcome = supervisor.reload(|config| {
            let new_files = FileChanges::new(config);
            server.adopt(config)?;
            files = new_files;
            current = config.clone();
            stop_timeout.set(config.stop_timeout);
            Ok(server.live_settings().overridden())
        });
        let outcome = outcome.await.map_err(|error| format!("{error:#}"));

        match &outcome {
            Ok(waiting) if waiting.is_empty() => info!("reloaded the configuration"),
            Ok(waiting) => {
                warn!("reloaded the configuration; changes to these settings need a restart: {}", waiting.join(", "))
            }
            Err(error) => error!("cannot reload the configuration, so the previous one stays in effect: {error}"),
        }
        if let Some(requester) = requester {
            // The client may have disconnected, but the result is also logged.
            drop(requester.send(outcome));
        }
    }
}

/// Reloads only the credentials. A starting node may need a new secret before it can reach its cluster.
pub(crate) async fn while_starting(server: &ServerState, mut files: FileChanges) -> Infallible {
    loop {
        files.next().await;
        reload_credentials(server, &server.config);
    }
}

fn reload_credentials(server: &ServerState, config: &Config) {
    match server.adopt(config) {
        Ok(()) => info!("reloaded the certificates and secrets, because a file has changed"),
        Err(error) => error!("cannot use a changed certificate or secret, so the previous one stays: {error:#}"),
    }
}
