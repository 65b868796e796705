//! Fetches a server's activity once, or every second on a background thread.

use std::io;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::thread;
use std::time::{Duration, Instant};

use kvd_client::Error;
use kvd_client::blocking::Client;

use crate::exit::Failure;
use crate::render::Activity;
use crate::run::activity::Server;

const PERIOD: Duration = Duration::from_secs(1);

/// The number of samples that are kept, which is more than a chart can show.
const SAMPLES_MAX: usize = 900;

/// Fetches the server's activity. With `before`, only the newer samples are requested and added to the known samples.
pub(super) fn fetch(client: &Client, limit: usize, before: Option<Activity>) -> Result<Activity, Error> {
    let mut samples = before.map(|before| before.history.samples).unwrap_or_default();
    let mut history = client.samples(samples.last().map(|sample| sample.time_ms))?;
    if history.samples.is_empty() && !samples.is_empty() {
        // If the server's clock was set back, its new samples look older than the known samples.
        history = client.samples(None)?;
    } else {
        samples.append(&mut history.samples);
        history.samples = samples.split_off(samples.len().saturating_sub(SAMPLES_MAX));
    }

    let info = client.info()?;
    Ok(Activity {
        version: info.version.into_owned(),
        uptime_s: info.uptime_s,
        memory_bytes_max: info.limits.memory_bytes_max,
        is_healthy: client.health()?.healthy,
        history,
        hot_keys: client.hot_keys(limit)?,
        slow: client.slow_log(limit)?,
    })
}

/// A thread that polls one server. After the poller is dropped, the thread ends as soon as its current poll is complete.
pub(super) struct Poller {
    results: Receiver<Result<Activity, String>>,
    _running: Sender<()>,
}

impl Poller {
    /// Starts polling. The first poll is immediate unless `previous` has just been fetched.
    pub(super) fn start(server: Server, limit: usize, mut previous: Option<Activity>) -> io::Result<Poller> {
        let (sender, results) = mpsc::channel();
        let (running, stopped) = mpsc::channel();
        let poll = move || {
            let mut pause = if previous.is_some() { PERIOD } else { Duration::ZERO };
            while stopped.recv_timeout(pause) == Err(RecvTimeoutError::Timeout) {
                let began = Instant::now();
                let result = fetch(&server.client, limit, previous.take());
                previous = result.as_ref().ok().cloned();
                let message =
                    |error: Error| Failure::from(error).error.map(|error| format!("{error:#}")).unwrap_or_default();
                if sender.send(result.map_err(message)).is_err() {
                    return;
                }
                pause = PERIOD.saturating_sub(began.elapsed());
            }
        };

        thread::Builder::new().name("poller".into()).spawn(poll)?;
        Ok(Poller { results, _running: running })
    }

    /// Returns the result of the latest poll, or `None` if no poll has finished since the last call.
    pub(super) fn latest(&self) -> Option<Result<Activity, String>> {
        self.results.try_iter().last()
    }
}
