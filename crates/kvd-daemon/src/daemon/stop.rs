//! `kvd stop`: stops a server and waits for it to exit.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, bail};
use kvd_config::Config;
use kvd_platform::Process;
use rustix::io::Errno;
use rustix::process::Pid;

use super::status::readiness_problem;
use super::{Instance, Ready, ServerSelector, running};
use crate::{duration, print_line};

/// The extra time to wait for a server to exit, beyond `server.stop_timeout`.
const MARGIN: Duration = Duration::from_secs(5);

/// Stops the selected server. Succeeds if it is not running.
pub(crate) fn stop(config: &Config, which: &ServerSelector, ending: &StopArgs) -> anyhow::Result<ExitCode> {
    let found = which.find_one(config)?;
    let holder = found.as_ref().map(running::holder).transpose()?.flatten();
    if holder.is_none() {
        which.check_unused(config)?;
    }

    match found {
        Some(instance) => terminate(&instance, config, ending)?,
        None => print_line(&which.not_found(config)?)?,
    }
    Ok(ExitCode::SUCCESS)
}

/// Sends SIGTERM and waits for the process to exit.
pub(super) fn terminate(instance: &Instance, config: &Config, ending: &StopArgs) -> anyhow::Result<()> {
    let timeout = ending.timeout.unwrap_or(config.stop_timeout + MARGIN);
    let not_running = || print_line(&instance.not_running_message());

    let Some(pid) = running::holder(instance)? else { return not_running() };
    let number = pid.as_raw_nonzero();
    let process = match Process::open(pid) {
        Err(Errno::SRCH) => return not_running(),
        opened => opened.with_context(|| format!("cannot open process {number}"))?,
    };
    // The server may have exited and its process ID been reused before it was opened, so check again.
    if running::holder(instance)? != Some(pid) {
        return not_running();
    }

    if !ending.force {
        check_saved(instance, pid)?;
    }

    match process.terminate() {
        Err(Errno::SRCH) => return not_running(),
        Err(Errno::PERM) => {
            bail!("process {number} belongs to another user: stop it as that user, or as root (sudo kvd stop ...)")
        }
        sent => sent.with_context(|| format!("cannot signal process {number}"))?,
    }

    if !process.wait_for_exit(timeout, || running::has_released(instance, pid))? {
        bail!(
            "process {number} did not exit within {}: it is shutting down and finishing in-flight requests. Repeat \
             the command to stop it without waiting for them. If it hangs and its log shows no snapshot in \
             progress, run `kill -9 {number}`",
            humantime::format_duration(timeout)
        );
    }
    print_line(&format!("kvd has stopped (pid {number})"))
}

/// Fails if a clean shutdown would lose data that exists only in the server's memory. The error explains how to save
/// the data.
pub(super) fn check_saved(instance: &Instance, pid: Pid) -> anyhow::Result<()> {
    let number = pid.as_raw_nonzero();
    let export = instance.export_hint();

    if instance.is_emptied() {
        bail!("{}\nnothing was done", instance.running_message(pid));
    }
    if let Some(file) = instance.lost_file() {
        bail!(
            "{file} is missing or damaged, so stopping process {number} would lose data. It was not stopped. Try \
             again after the server takes a new snapshot, which it does as soon as it has enough disk space. \
             {export}; use --force to stop it anyway"
        );
    }

    // An unresponsive server could not export its data anyway, so allow the stop.
    if has_failed_disk(instance).unwrap_or(false) {
        bail!(
            "the disk has failed, so the most recent writes can be lost if process {number} stops. It was not \
             stopped. {export}; use --force to stop it anyway"
        );
    }
    Ok(())
}

/// Returns whether the server reports a journal failure.
fn has_failed_disk(instance: &Instance) -> anyhow::Result<bool> {
    let Some(ready) = Ready::read(instance)? else { return Ok(false) };
    Ok(readiness_problem(instance, &ready)?.is_some_and(|problem| problem.code() == "journal-failed"))
}

/// Options for stopping a server.
#[derive(clap::Args)]
pub(crate) struct StopArgs {
    /// How long to wait for the server to exit, such as 30s or 2m [default: server.stop_timeout + 5s]
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    pub(crate) timeout: Option<Duration>,
    /// Proceed even if the disk is full or has failed, or the next start would fail; data that exists only in memory is lost
    #[arg(long)]
    pub(crate) force: bool,
}
