//! Reports the server's state to systemd with sd_notify. Does nothing if there is no service manager.

use sd_notify::NotifyState;
use tracing::warn;

/// Reports that the server is ready, after startup or a reload.
pub(crate) fn ready() {
    send(&[NotifyState::Ready, NotifyState::Status("ready")]);
}

/// Reports that a reload has started. The caller must call `ready` afterward.
pub(crate) fn reloading() {
    match NotifyState::monotonic_usec_now() {
        Ok(now) => send(&[NotifyState::Reloading, now]),
        Err(error) => warn!(%error, "cannot read the monotonic clock"),
    }
}

/// Reports that the server is shutting down.
pub(crate) fn stopping() {
    send(&[NotifyState::Stopping, NotifyState::Status("stopping: finishing in-flight requests")]);
}

/// Sets the human-readable status text.
pub(crate) fn status(text: &str) {
    send(&[NotifyState::Status(text)]);
}

fn send(states: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(states) {
        warn!(%error, "cannot notify the service manager");
    }
}
