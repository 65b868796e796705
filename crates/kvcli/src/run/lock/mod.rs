//! The `lock` command. `lease` keeps the lock's key, and `child` controls the command's processes.

mod child;
mod lease;

use std::io::Write as _;
use std::os::unix::ffi::OsStrExt as _;
use std::pin::pin;
use std::time::Duration;

use anyhow::anyhow;
use kvd_client::{Error, Key};

use self::child::Child;
use self::lease::{Lease, TAKEN};
use super::{Connection, program};
use crate::escape::escape;
use crate::exit::{Exit, Failure};
use crate::flags::Lock;
use crate::render::Output;

/// A request is abandoned for another member after a fifth of the lock's time to live, but not sooner than this.
const REQUEST_TIMEOUT_MIN: Duration = Duration::from_secs(1);

/// Runs the command while it holds the lock. Unless that fails, the process exits with the command's status.
pub(super) fn lock(
    connection: &Connection,
    output: &mut Output,
    key: Key<'static>,
    arguments: &Lock,
) -> Result<Exit, Failure> {
    connection.require_no_tx("a lock")?;
    let database = connection.require_one_database("a lock")?;
    let timeout = (arguments.ttl / 5).max(REQUEST_TIMEOUT_MIN);
    let builder = connection.endpoint.builder(&connection.endpoint.urls);
    let client = builder.connect_timeout(timeout).request_timeout(timeout).build()?;
    let client = client.database(database.number()).expect("the database number is valid");

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(Error::NoRuntime)?;
    let lease = Lease::new(client, key, arguments.ttl)?;
    let status = runtime.block_on(Box::pin(hold(&lease, output, arguments)))?;

    output.out.flush()?;
    std::process::exit(status.into())
}

async fn hold(lease: &Lease, output: &mut Output, arguments: &Lock) -> Result<u8, Failure> {
    let wait = if arguments.no_wait { Some(Duration::ZERO) } else { arguments.wait };
    let revision = lease.acquire(wait, output).await?;

    let mut command = program::command(&arguments.command);
    command.env("KVD_LOCK_REVISION", revision.to_string());
    // The environment cannot hold a NUL byte.
    let key = lease.key.as_bytes();
    command.env("KVD_LOCK_KEY", std::ffi::OsStr::from_bytes(if key.contains(&0) { b"" } else { key }));

    let outcome = match Child::spawn(command) {
        Ok(child) => supervise(lease, child).await,
        Err(error) => {
            output.print_error(&program::cannot_start(&arguments.command, &error));
            Ok(program::status_of_failed_start(&error))
        }
    };

    match lease.release().await {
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
async fn supervise(lease: &Lease, mut child: Child) -> Result<u8, Failure> {
    let cause = tokio::select! {
        biased;
        status = child.wait(lease.grace()) => return Ok(status),
        cause = pin!(lease.keep()) => cause,
    };

    child.stop(lease.grace()).await;
    Err(lost(lease, "and stopped the command", &cause))
}

fn lost(lease: &Lease, circumstance: &str, cause: &str) -> Failure {
    let key = escape(lease.key.as_bytes());
    Failure::new(Exit::Conflict, anyhow!("lost the lock `{key}` {circumstance}: {cause}")).hint(
        "check what the command has done, because it may be incomplete, or may have overlapped with another holder",
    )
}
