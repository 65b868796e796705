//! Handles configuration reloads, triggered by SIGHUP or by a request, one at a time.

use std::cell::Cell;
use std::convert::Infallible;
use std::time::Duration;

use kvd_wire::rest::problem::Problem;
use tokio::signal::unix::Signal;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender};
use tokio::sync::oneshot;
use tracing::{error, info, warn};

use super::state::ServerState;
use crate::reload::Reload;

/// The channel for a reload's result: the settings that need a restart, or the error that prevented the reload.
pub(super) type ReloadResponder = oneshot::Sender<Result<Vec<String>, String>>;

/// Reloads the configuration on every SIGHUP or reload request.
pub(super) async fn serve(
    reload: &Reload,
    mut hangup: Signal,
    mut askers: UnboundedReceiver<ReloadResponder>,
    shared: &ServerState,
    stop_timeout: &Cell<Duration>,
) -> Infallible {
    loop {
        let asker = tokio::select! {
            _ = hangup.recv() => None,
            Some(asker) = askers.recv() => Some(asker),
        };
        let outcome = reload.run(|config| {
            shared.adopt(config)?;
            stop_timeout.set(config.stop_timeout);
            Ok(())
        });
        let outcome = outcome.await.map_err(|error| format!("{error:#}"));
        match &outcome {
            Ok(waiting) if waiting.is_empty() => info!("reloaded the configuration"),
            Ok(waiting) => {
                warn!("reloaded the configuration; changes to these settings need a restart: {}", waiting.join(", "))
            }
            Err(error) => error!("cannot reload the configuration, so the previous one stays in effect: {error}"),
        }
        if let Some(asker) = asker {
            // The client may have disconnected, but the result is also logged.
            drop(asker.send(outcome));
        }
    }
}

/// Requests a reload and returns the settings that need a restart. Fails if the configuration is invalid or the server
/// is stopping.
pub(super) async fn request_reload(askers: &UnboundedSender<ReloadResponder>) -> Result<Vec<String>, Problem> {
    let (asker, answer) = oneshot::channel();
    askers.send(asker).map_err(|_| Problem::stopping())?;
    answer.await.map_err(|_| Problem::stopping())?.map_err(Problem::bad_configuration)
}
