//! `kvd serve`: the process lifecycle around the server, including daemonization, logging, the pid file, the startup
//! line and the exit status.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow};
use kvd_config::{AvailableMemory, Config, ConfigError, Loaded, LogFormat};
use kvd_server::CannotListen;
use kvd_store::End;
use tracing::{error, info, warn};

use crate::config_source::ConfigSource;
use crate::daemon::{
    ANOTHER_DIR, Instance, Launch, PidFile, Ready, address_conflict_hint, check_safeguards, close_inherited,
};
use crate::flags::ServeArgs;
use crate::reload::Reload;
use crate::{EXIT_CONFIG, load_for_server, logging, notify, print_line, progress, tuning};

/// The interval between attempts to write the ready file to a full disk.
const WRITE_PERIOD: Duration = Duration::from_secs(1);

/// Runs the server until it is stopped. If an instance `number` is given, the process runs as a daemon in a new
/// session.
pub(crate) fn serve(args: &ServeArgs, number: Option<u32>) -> anyhow::Result<ExitCode> {
    kvd_files::skip_cleanup_on_signals();
    let daemon = number.is_some();
    if daemon {
        rustix::process::setsid().context("cannot create a new session")?;
    }

    let loaded = load_for_server(args)?;
    if daemon {
        close_inherited(&loaded);
    }

    let log = number.map(|number| log_path(&loaded.config, number));
    let logging = logging::start(&loaded.config.log, log.clone())?;

    let dir = std::env::current_dir().context("cannot determine the current directory")?;
    // Skip `kvd serve --daemon`, which precedes the user's flags.
    let launch = if daemon { Some(Launch::of_this_process(3)?) } else { None };
    if daemon {
        // Leave the working directory so that its file system can be unmounted.
        std::env::set_current_dir("/").context("cannot change the working directory to /")?;
    }

    let source = Arc::new(ConfigSource::new(args, dir, &loaded, launch));
    let reload = Reload::new(Arc::clone(&source), &loaded, logging, log.clone());
    Ok(match run(&loaded, &reload, number, &source, log.as_deref()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            error!("{error:#}");
            if error.is::<ConfigError>() { ExitCode::from(EXIT_CONFIG) } else { ExitCode::FAILURE }
        }
    })
}

/// Returns the path of the file that `kvd start` has opened as the daemon's standard error. Symbolic links are resolved,
/// because rotation must rename the file and not a link to it.
fn log_path(config: &Config, number: u32) -> PathBuf {
    let path = Instance::new(&config.data_dir).numbered(number).log_file();
    path.canonicalize().unwrap_or(path)
}

/// Locks the pid file and runs the server. For a daemon, `number` is the instance number, and `log` the log file.
fn run(
    loaded: &Loaded,
    reload: &Reload,
    number: Option<u32>,
    source: &ConfigSource,
    log: Option<&Path>,
) -> anyhow::Result<()> {
    let config = &loaded.config;
    let instance = Instance::create(&config.data_dir, ANOTHER_DIR)?;
    let (instance, pid_file) = match (config.durability, number) {
        (Some(_), _) => (instance.clone(), PidFile::acquire(&instance)?),
        (None, Some(number)) => PidFile::acquire_free(instance.numbered(number))?,
        (None, None) => PidFile::acquire_free(instance.skip_persistent())?,
    };
    let pid_file = Arc::new(pid_file);
    source.attach(&instance);
    check_safeguards(loaded)?;

    for warning in config.data_dir_warning.iter().chain(&config.warnings) {
        warn!("{warning}");
    }
    if let Some(warning) = AvailableMemory::detect().warning(config.memory.max, kvd_store::expects_cluster(config)) {
        warn!("{warning}");
    }
    for hint in tuning::hints(config) {
        info!("{hint}");
    }

    let format = config.log.format;
    let mut is_first = true;
    let mut serve = |config: &Config| {
        kvd_server::run(config, &instance.socket_file(), reload, show(number.is_some()), |started| {
            let mut ready = Ready::new(started, &instance, log, config.console);
            ready.mended.extend(config.data_dir_warning.clone());
            if config.durability.is_none() && kvd_store::has_data(instance.dir()) {
                ready.mended.push("the existing store in that directory was neither loaded nor changed".to_owned());
            }
            let format = std::mem::take(&mut is_first).then_some(format);
            if let Err(error) = announce(ready, source, &instance, &pid_file, format) {
                // Failing to announce readiness is not fatal, because the server can still serve clients.
                error!("{error:#}");
            }
            notify::ready();
        })
    };

    let mut ended = serve(config);
    while let Ok(End::Restart) = ended {
        info!("restarting to catch up with the cluster");
        ended = serve(&reload.for_restart(config));
    }
    ended.map(drop).map_err(|error| match address_in_use(&error).and_then(address_conflict_hint) {
        Some(other) => anyhow!("{error:#}. {other}"),
        None if is_privileged_port_error(config, &error) => anyhow!(
            "{error:#}. Ports below 1024 require root: choose a higher port, or give kvd the CAP_NET_BIND_SERVICE \
             capability"
        ),
        None => error,
    })
}

/// Returns the listen address if startup failed because that address is already in use. This is the only startup error
/// that is attributed to another server.
fn address_in_use(error: &anyhow::Error) -> Option<&kvd_config::Address> {
    let CannotListen(address) = error.downcast_ref()?;
    (error.downcast_ref::<std::io::Error>()?.kind() == std::io::ErrorKind::AddrInUse).then_some(address)
}

fn is_privileged_port_error(config: &Config, error: &anyhow::Error) -> bool {
    let is_denied = |error: &std::io::Error| error.kind() == std::io::ErrorKind::PermissionDenied;
    let mut addresses = config.client_addresses().filter_map(kvd_config::Address::tcp);
    error.downcast_ref().is_some_and(is_denied) && addresses.any(|address| (1..1024).contains(&address.port()))
}

/// Returns the callback that reports loading progress.
fn show(daemon: bool) -> kvd_server::Show {
    if daemon {
        return Box::new(progress::send);
    }
    let line = progress::Line::new();
    Box::new(move |text| {
        line.show(text);
        notify::status(text);
    })
}

/// Writes the ready file for `kvd status`, and prints the startup line if `format` is given.
fn announce(
    mut ready: Ready,
    source: &ConfigSource,
    instance: &Instance,
    pid_file: &Arc<PidFile>,
    format: Option<LogFormat>,
) -> anyhow::Result<()> {
    let line = format.map(|format| match format {
        LogFormat::Text => Ok(ready.to_string()),
        LogFormat::Json => serde_json::to_string(&ready),
    });

    source.describe(&mut ready);
    if let Err(error) = ready.write(instance) {
        error!("{error:#}; retrying, but kvd commands will not see this server as ready until then");
        tokio::spawn(write_later(ready, instance.clone(), Arc::clone(pid_file)));
    }
    line.map_or(Ok(()), |line| print_line(&line?))
}

/// Retries writing the ready file until it succeeds or the runtime shuts down.
async fn write_later(ready: Ready, instance: Instance, pid_file: Arc<PidFile>) {
    let shared = Arc::new((ready, instance, pid_file));
    let mut tries = tokio::time::interval(WRITE_PERIOD);

    loop {
        tries.tick().await;
        let shared = Arc::clone(&shared);
        let write = move || {
            let (ready, instance, pid_file) = &*shared;
            pid_file.is_replaced() || ready.write(instance).is_ok()
        };
        // Write on a blocking thread, because this thread accepts connections.
        match tokio::task::spawn_blocking(write).await {
            Ok(false) => {}
            Ok(true) => {
                return info!(
                    "stopped trying to write the ready file: it has now been written, or belongs to another server"
                );
            }
            Err(error) => {
                return error!("cannot write the ready file, so kvd commands cannot find this server: {error}");
            }
        }
    }
}
