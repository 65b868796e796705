//! The `lock` command. `lease` keeps the lock's key, and `job` controls the command's processes.

mod lease;

use std::io::Write as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::process::ExitStatusExt as _;
use std::pin::pin;
use std::time::Duration;

use anyhow::anyhow;
use kvd_client::{Error, Key};
use nix::sys::signal::Signal;

use self::lease::{Lease, TAKEN};
use super::job::{self, Job, LockLimits, POLL_PERIOD, Signals};
use super::{Connection, program};
use crate::escape::escape;
use crate::exit::{Exit, Failure};
use crate::flags::Lock;
use crate::render::Output;

/// A request is abandoned for another member after a fifth of the lock's time to live, but not sooner than this.
const REQUEST_TIMEOUT_MIN: Duration = Duration::from_secs(1);

const SURVIVORS_HINT: &str = "stop the remaining processes yourself, because they run without the lock; \
    if they belong to another user, run kvcli as that user next time";

/// How kvcli ends after the command.
enum Ending {
    Status(i32),
    /// kvcli dies of SIGINT. If it exited with 130 instead, bash would continue the calling script.
    Interrupted,
}

/// Runs the command while it holds the lock. Unless that fails, the process exits with the command's status.
pub(super) fn lock(
    connection: &Connection,
    output: &mut Output,
    key: Key<'static>,
    arguments: &Lock,
) -> Result<Exit, Failure> {
    let database = connection.require_one_database("a lock")?;
    let timeout = (arguments.ttl / 5).max(REQUEST_TIMEOUT_MIN);
    let builder = connection.endpoint.builder(&connection.endpoint.urls);
    let client = builder.connect_timeout(timeout).request_timeout(timeout).build()?;
    let client = client.database(database.number()).expect("the database number is valid");

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(Error::NoRuntime)?;
    let lease = Lease::new(client, key, arguments.ttl)?;
    let ending = runtime.block_on(Box::pin(hold(&lease, output, arguments)))?;

    output.out.flush()?;
    match ending {
        Ending::Status(status) => std::process::exit(status),
        Ending::Interrupted => job::die_of(Signal::SIGINT),
    }
}

async fn hold(lease: &Lease, output: &mut Output, arguments: &Lock) -> Result<Ending, Failure> {
    let mut signals = Signals::register().map_err(Error::NoRuntime)?;
    kvd_platform::adopt_orphans().map_err(Error::NoRuntime)?;

    let wait = if arguments.no_wait { Some(Duration::ZERO) } else { arguments.wait };
    let revision = lease.acquire(wait, output).await?;

    let mut command = program::command(&arguments.command);
    command.env("KVD_LOCK_REVISION", revision.to_string());
    // The environment cannot hold a NUL byte.
    let key = lease.key.as_bytes();
    command.env("KVD_LOCK_KEY", std::ffi::OsStr::from_bytes(if key.contains(&0) { b"" } else { key }));

    let limits = LockLimits { deadline: lease.deadline(), grace: lease.grace() };
    let started = match Job::start(command, &mut signals, Some(limits)) {
        Ok(job) => Ok(supervise(lease, job, output).await),
        Err(error) => Err(error),
    };
    let released = lease.release().await;
    let late_signal = signals.restore();

    let outcome = match started {
        Ok(Ok(_)) if late_signal == Some(Signal::SIGINT) => Ok(Ending::Interrupted),
        Ok(outcome) => outcome,
        Err(error) => {
            output.print_error(&program::cannot_start(&arguments.command, &error));
            Ok(Ending::Status(program::status_of_failed_start(&error).into()))
        }
    };

    match released {
        Ok(true) => outcome,
        Ok(false) if outcome.is_ok() => Err(lost(lease, "before the command ended", TAKEN)),
        Err(error) if outcome.is_ok() => {
            output.warn(format_args!("cannot release the lock, so it stays until it expires: {error}"))?;
            outcome
        }
        _ => outcome,
    }
}

/// Waits for the command's status, or stops the command if the lock is lost.
async fn supervise(lease: &Lease, mut job: Job<'_>, output: &mut Output) -> Result<Ending, Failure> {
    let cause = tokio::select! {
        biased;
        ending = wait(lease, &mut job) => {
            if job.has_survivors {
                output.warn(format_args!("cannot stop the processes of the crashed command; {SURVIVORS_HINT}"))?;
            }
            return Ok(ending);
        }
        cause = pin!(lease.keep()) => cause,
    };
    let cause = if job.is_suspended() { "it was not renewed while kvcli was suspended" } else { &cause };

    let could_signal_all = job.can_signal_all();
    job.terminate(lease.grace()).await;

    if job.has_survivors {
        return Err(lost(lease, "and could not stop the command", cause).hint(SURVIVORS_HINT));
    }
    let circumstance = if could_signal_all { "and stopped the command" } else { "before the command ended" };
    Err(lost(lease, circumstance, cause))
}

async fn wait(lease: &Lease, job: &mut Job<'_>) -> Ending {
    let status = loop {
        job.set_deadline(lease.deadline());
        // Polling continues a suspended job, which must not happen without the lock.
        if !lease.is_ending()
            && let Some(status) = job.poll()
        {
            break status;
        }
        tokio::time::sleep(POLL_PERIOD).await;
    };

    let status = status.code().unwrap_or_else(|| 128 + status.signal().unwrap_or(0));
    // Any failure after Ctrl-C must stop the calling script. A supervisor that sends SIGINT gets the command's own status.
    let has_given_up = status == job::shell_status(Signal::SIGINT) || (status != 0 && job.is_caller_in_foreground());
    let is_interrupted = job.interrupted_by == Some(Signal::SIGINT) && has_given_up;
    if is_interrupted { Ending::Interrupted } else { Ending::Status(status) }
}

fn lost(lease: &Lease, circumstance: &str, cause: &str) -> Failure {
    let key = escape(lease.key.as_bytes());
    Failure::new(Exit::Conflict, anyhow!("lost the lock `{key}` {circumstance}: {cause}")).hint(
        "check what the command has done, because it may be incomplete, or may have overlapped with another holder",
    )
}
