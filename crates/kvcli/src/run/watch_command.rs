//! Runs a program after changes. One thread collects the changed keys, so that the watch does not fall behind while the program
//! runs.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::io::Write as _;
use std::process::{ExitStatus, Stdio};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use std::{io, thread};

use kvd_client::{Error, Revision, Watched};

use super::job::{self, Job, POLL_PERIOD, Signals};
use super::watch::{self, Events};
use super::{Connection, program};
use crate::escape::escape_key;
use crate::exit::{Exit, Failure};
use crate::flags::Watch;
use crate::render::Output;

/// The most bytes of keys, with their terminators, that one run of the program gets.
const KEYS_BYTES_MAX: usize = 1 << 20;

/// Continuous changes delay the program by at most this many times the quiet period.
const DELAY_FACTOR_MAX: u32 = 10;

/// The changes since the program last started.
struct Burst {
    keys: BTreeSet<Vec<u8>>,
    keys_bytes: usize,
    is_incomplete: bool,
    revision: Revision,
    first_at: Instant,
    last_at: Instant,
}

#[derive(Default)]
struct Pending {
    burst: Option<Burst>,
    /// The error that has ended the watch.
    error: Option<Error>,
}

#[derive(Default)]
struct Shared {
    pending: Mutex<Pending>,
    changed: Condvar,
}

/// Runs `command` after each burst of changes, until the process is interrupted or the watch fails.
pub(super) fn watch(
    connection: &Connection,
    output: &mut Output,
    prefix: Vec<u8>,
    command: &[OsString],
    arguments: &Watch,
) -> Result<Exit, Failure> {
    let mut events = watch::open(connection, prefix, arguments)?;
    let mut initial = arguments.initial.then(|| Burst::of_initial_keys(&mut events)).transpose()?;
    let shared = Arc::new(Shared::default());

    let collector = Arc::clone(&shared);
    let collect = move || collector.collect(events);
    thread::Builder::new().name("watch".into()).spawn(collect).map_err(Error::NoRuntime)?;

    let mut signals = Signals::register().map_err(Error::NoRuntime)?;
    loop {
        let burst = initial.take().map_or_else(|| shared.next_burst(arguments.debounce), Ok)?;
        let outcome = run(command, &burst, arguments.null, &mut signals);
        if let Some(signal) = signals.restore() {
            job::die_of(signal);
        }

        let status = outcome.map_err(|error| program::cannot_start(command, &error))?;
        if !status.success() {
            output.warn(format_args!("the command has failed ({status}); it runs again after the next change"))?;
        }
    }
}

/// Runs the command once. If a signal interrupts it, kvcli waits for it and then dies of that signal.
fn run(command: &[OsString], burst: &Burst, is_null: bool, signals: &mut Signals) -> io::Result<ExitStatus> {
    let mut input = Vec::new();
    for key in &burst.keys {
        if is_null {
            input.extend(key.iter().chain(b"\0"));
        } else {
            writeln!(input, "{}", escape_key(key))?;
        }
    }

    let mut command = program::command(command);
    command
        .env("KVD_WATCH_REVISION", burst.revision.to_string())
        .env("KVD_WATCH_INCOMPLETE", if burst.is_incomplete { "1" } else { "0" })
        .stdin(Stdio::piped());
    let mut job = Job::start(command, signals, None)?;

    // The program need not read its input, so writing it may block or fail.
    let mut stdin = job.stdin.take().expect("standard input is a pipe");
    thread::Builder::new().name("keys".into()).spawn(move || drop(stdin.write_all(&input)))?;

    let status = loop {
        if let Some(status) = job.poll() {
            break status;
        }
        thread::sleep(POLL_PERIOD);
    };
    if let Some(signal) = job.interrupted_by {
        job::die_of(signal);
    }
    Ok(status)
}

impl Shared {
    fn pending(&self) -> MutexGuard<'_, Pending> {
        self.pending.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn collect(&self, events: Events) {
        for event in events {
            let mut pending = self.pending();
            self.changed.notify_one();
            match event {
                Ok(event) => pending.burst.get_or_insert_with(Burst::new).add(&event),
                Err(error) => return pending.error = Some(error),
            }
        }
    }

    /// Waits until a burst has ended. Fails once the watch has failed and no burst remains.
    fn next_burst(&self, quiet: Duration) -> Result<Burst, Error> {
        let mut pending = self.pending();
        loop {
            if let Some(burst) = pending.burst.take_if(|burst| burst.remaining(quiet).is_zero()) {
                return Ok(burst);
            }

            let timeout = match &pending.burst {
                Some(burst) => burst.remaining(quiet),
                None => pending.error.take().map_or(Ok(Duration::MAX), Err)?,
            };
            (pending, _) = self.changed.wait_timeout(pending, timeout).unwrap_or_else(PoisonError::into_inner);
        }
    }
}

impl Burst {
    fn new() -> Burst {
        let now = Instant::now();
        Burst {
            keys: BTreeSet::new(),
            keys_bytes: 0,
            is_incomplete: false,
            revision: Revision(0),
            first_at: now,
            last_at: now,
        }
    }

    /// Reads the keys with which a watch starts, up to the event that ends them.
    fn of_initial_keys(events: &mut Events) -> Result<Burst, Error> {
        let mut burst = Burst::new();
        for event in events {
            match event? {
                Watched::Initial(initial) => burst.add_key(initial.key.as_bytes()),
                Watched::InitialEnd(revision) => return Ok(Burst { revision, ..burst }),
                other => burst.add(&other),
            }
        }
        Ok(burst)
    }

    fn add(&mut self, event: &Watched) {
        self.last_at = Instant::now();
        let commit = match event {
            Watched::Commit(commit) => commit,
            Watched::Lagged(lagged) => {
                self.revision = Revision(lagged.oldest.0.saturating_sub(1));
                return self.is_incomplete = true;
            }
            _ => return self.is_incomplete = true,
        };

        self.revision = commit.revision;
        for event in &commit.events {
            match event.key() {
                Some(key) => self.add_key(key.as_bytes()),
                None => self.is_incomplete = true,
            }
        }
    }

    fn add_key(&mut self, key: &[u8]) {
        if self.keys.contains(key) {
            return;
        }

        self.keys_bytes = self.keys_bytes.saturating_add(key.len() + 1);
        if self.keys_bytes > KEYS_BYTES_MAX {
            self.is_incomplete = true;
        } else {
            self.keys.insert(key.to_vec());
        }
    }

    /// Returns the time until the program should run.
    fn remaining(&self, quiet: Duration) -> Duration {
        let until_quiet = quiet.saturating_sub(self.last_at.elapsed());
        until_quiet.min(quiet.saturating_mul(DELAY_FACTOR_MAX).saturating_sub(self.first_at.elapsed()))
    }
}
