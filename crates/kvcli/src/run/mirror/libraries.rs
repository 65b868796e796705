//! Copies function libraries to a kvd store. Their changes have no position, so a mirror polls the source and compares.

use std::time::{Duration, Instant};

use anyhow::anyhow;
use kvd_client::{Client, Libraries, StatusCode};

use super::Stopped;
use crate::exit::{Exit, Failure};

pub(super) const POLL_PERIOD: Duration = Duration::from_secs(1);

/// The time of the last poll.
#[derive(Default)]
pub(super) struct Poll(Option<Instant>);

impl Poll {
    /// Returns whether a poll is due, and if so records it.
    pub(super) fn begin(&mut self) -> bool {
        let is_due = self.0.is_none_or(|at| at.elapsed() >= POLL_PERIOD);
        if is_due {
            self.0 = Some(Instant::now());
        }
        is_due
    }
}

/// Returns the libraries of a kvd store, or `None` if the token may not list them.
pub(super) async fn read(store: &Client) -> Result<Option<Libraries>, Stopped> {
    match store.libraries().await {
        Err(error) if error.status() == Some(StatusCode::FORBIDDEN) => Ok(None),
        libraries => Ok(Some(libraries?)),
    }
}

/// Replaces the target's libraries if they differ from `wanted`, and then compares them again.
pub(super) async fn copy(wanted: &Libraries, target: &Client) -> Result<(), Stopped> {
    match try_copy(wanted, target).await? {
        Outcome::Copied => Ok(()),
        Outcome::Rejected(failure) => Err(Stopped::Permanently(failure)),
    }
}

pub(super) enum Outcome {
    Copied,
    /// The target cannot load the libraries, and keeps those that it had.
    Rejected(Failure),
}

/// Works like [`copy`], but lets the caller continue if the target rejects the libraries.
pub(super) async fn try_copy(wanted: &Libraries, target: &Client) -> Result<Outcome, Stopped> {
    if target.libraries().await? == *wanted {
        return Ok(Outcome::Copied);
    }

    if let Err(error) = target.set_libraries(wanted).await {
        if !matches!(error.status(), Some(StatusCode::UNPROCESSABLE_ENTITY | StatusCode::PAYLOAD_TOO_LARGE)) {
            return Err(error.into());
        }
        let failure = Failure::from(error).at("the target cannot load the source's function libraries");
        return Ok(Outcome::Rejected(failure.hint("change or delete the library on the source")));
    }

    if target.libraries().await? != *wanted {
        let error = anyhow!("the target's function libraries differ after they were copied");
        return Err(Stopped::Temporarily(Failure::new(Exit::Conflict, error)));
    }
    Ok(Outcome::Copied)
}
