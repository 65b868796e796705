//! `kvd restart`: stops a server, if it is running, and starts it with its previous launch parameters. The old server
//! keeps running if the new one could not start.

use std::path::Path;
use std::process::ExitCode;

use anyhow::{Context, anyhow, bail};
use kvd_files::quoted;
use kvd_journal::{Disk, RealDisk};
use kvd_store::has_data;

use super::reload::print_file_warnings;
use super::start::{launch, running_pid};
use super::stop::{check_saved, terminate};
use super::{ANOTHER_DIR, Instance, Launch, OwnSettings, Ready, ServerSelector, StopArgs};
use crate::{print_line, print_warnings};

/// The free disk space required for a restart. It covers the pid file, a log line and the start of a journal segment.
const FREE_BYTES_MIN: u64 = 1 << 20;

/// Restarts the selected server, and returns once the new process is ready.
pub(crate) fn restart(own: &OwnSettings<'_>, which: &ServerSelector, ending: &StopArgs) -> anyhow::Result<ExitCode> {
    let config = &own.loaded.config;
    let Some(instance) = which.find_to_restart(config)? else {
        bail!("{}\nnothing was done", which.not_found(config)?)
    };
    let dir = quoted(instance.dir());
    let Some(pid) = running_pid(&instance)? else {
        return start_again(&instance, own, which);
    };

    let Some(ready) = Ready::read(&instance)? else {
        bail!("{}\nnothing was done", instance.running_message(pid));
    };
    if !instance.has_same_dir(&ready) {
        bail!(
            "kvd was started with the data directory {}, and a restart would use that path again; nothing was done. \
             To use the new location, run `kvd stop --data-dir {dir}`, then `kvd start --data-dir {dir}` with its \
             other flags",
            ready.data_dir
        );
    }

    let process = pid;
    let pid = pid.as_raw_nonzero();
    let new_file = own.new_file(&ready);
    let Some(parameters) = ready.launch else {
        bail!(
            "this kvd (pid {pid}) runs in the foreground: restart it the way it was started, for example with \
             `systemctl restart kvd`; nothing was done"
        );
    };

    let parameters = switched(parameters, new_file);
    parameters.check_dir(&instance)?;
    parameters
        .check()
        .with_context(|| format!("kvd was not restarted (pid {pid}) because the configuration is invalid"))?;
    let warnings =
        parameters.check_continuity(&instance).with_context(|| format!("kvd was not restarted (pid {pid})"))?;
    // A failed disk is often read-only. A new server could not start on it, while the running one can still serve
    // reads.
    Instance::create(instance.dir(), ANOTHER_DIR).with_context(|| format!("kvd was not restarted (pid {pid})"))?;
    if !ending.force {
        // Check for possible data loss before checking the disk space, because the disk-full error suggests --force,
        // which skips both checks.
        check_saved(&instance, process)?;
        // Check the disk directly: the running server may have space left in its journal even if a new journal would
        // not fit.
        if RealDisk::open(instance.dir())?.free_bytes() < FREE_BYTES_MIN {
            bail!(
                "kvd was not restarted (pid {pid}) because the disk is full, and a new server may be unable to \
                 write. Free 1 MiB on the disk of {dir} without deleting kvd's files, then try again, or use \
                 --force to restart anyway"
            );
        }

        let hint = "--force restarts anyway, at the risk that the new server does not start";
        parameters
            .preflight(&instance)
            .map_err(|error| anyhow!("kvd was not restarted (pid {pid}): {error:#}\n{hint}"))?;
    }

    print_warnings(warnings);
    terminate(&instance, config, ending)?;
    relaunch(&instance, &parameters, own, new_file)
}

/// Starts a server that was killed or stopped, with the launch parameters that it has left in its directory.
fn start_again(instance: &Instance, own: &OwnSettings<'_>, which: &ServerSelector) -> anyhow::Result<ExitCode> {
    let not_running = instance.not_running_message();
    let is_persistent = own.loaded.config.durability.is_some();
    let ready = if is_persistent { Ready::latest(instance)? } else { Ready::read(instance)? };
    let Some(ready) = ready.filter(|ready| instance.has_same_dir(ready)) else {
        // A user who forgot `--data-dir ./data` must not be advised to start an empty server.
        if !which.is_dir_named && has_data(Path::new("data")) && !has_data(instance.dir()) {
            bail!("{not_running}\nnothing was done");
        }
        let storage =
            if is_persistent { format!("--data-dir {}", quoted(instance.dir())) } else { "--in-memory".to_owned() };
        bail!(
            "{not_running}\nnothing was done, because no previous settings are recorded for this server. Add any flags that it \
             needs, such as those for tokens, and start it with `kvd start {storage}`"
        );
    };

    let new_file = own.new_file(&ready);
    let Some(parameters) = ready.launch else {
        bail!(
            "{not_running}\nnothing was done, because the server last ran in the foreground: start it in the same way, for \
             example with `systemctl start kvd`"
        );
    };

    let parameters = switched(parameters, new_file);
    parameters.check_dir(instance)?;
    parameters.check()?;
    print_warnings(parameters.check_continuity(instance).context("kvd was not started")?);
    print_line("kvd was not running: starting it with its previous settings")?;
    relaunch(instance, &parameters, own, new_file)
}

fn switched(parameters: Launch, new_file: Option<&Path>) -> Launch {
    match new_file {
        Some(file) => parameters.with_config(file),
        None => parameters,
    }
}

fn relaunch(
    instance: &Instance,
    parameters: &Launch,
    own: &OwnSettings<'_>,
    new_file: Option<&Path>,
) -> anyhow::Result<ExitCode> {
    let status = launch(instance.clone(), parameters)?;
    print_file_warnings(instance, own, new_file.is_some())?;
    Ok(status)
}
