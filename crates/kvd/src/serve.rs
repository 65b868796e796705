//! The life of a serving process around the server itself: session, log, pid file, the startup line, and how it ends.
//! Knows nothing of requests.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow};
use tracing::{error, info, warn};

use crate::config::{self, AvailableMemory, Config, LogFormat};
use crate::daemon::{ANOTHER_DIR, Home, Launch, PidFile, Ready, Sources, in_the_way};
use crate::flags::ServeArgs;
use crate::reload::Reload;
use crate::server::{CannotListen, End};
use crate::{logging, notify, progress, say, server, tuning};

/// How often a file is tried again that a full disk did not take.
const WRITE_PERIOD: Duration = Duration::from_secs(1);

/// Serves until the process is told to stop. A daemon, whose files have a `number`, leaves the session of whoever started it.
pub(crate) fn serve(args: &ServeArgs, number: Option<u32>) -> anyhow::Result<ExitCode> {
    let daemon = number.is_some();
    if daemon {
        rustix::process::setsid().context("can't begin a session")?;
    }
    let loaded = config::load(&args.command_line())?;
    let logging = logging::start(&loaded.config.log)?;
    let dir = std::env::current_dir().context("can't find the current directory")?;
    // `serve --daemon` is before the flags.
    let launch = if daemon { Some(Launch::of_this_process(3)?) } else { None };
    if daemon {
        // The directory it was started in must not be kept from being unmounted.
        std::env::set_current_dir("/").context("can't change to /")?;
    }
    let log = daemon.then(|| log(&loaded.config));
    let sources = Sources::new(&loaded, &dir);
    let reload = Reload::new(read_again(args, dir), &loaded, logging, log.clone());
    Ok(match run(&loaded.config, &reload, number, launch, &sources, log.as_deref()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            error!("{error:#}");
            ExitCode::FAILURE
        }
    })
}

/// Reads the same configuration from wherever the process is by then.
fn read_again(args: &ServeArgs, dir: PathBuf) -> Arc<crate::reload::Read> {
    let args = args.clone();
    Arc::new(move || config::load(&config::CommandLine { dir: dir.clone(), ..args.command_line() }))
}

/// Where a daemon logs: whoever started it has opened that file.
fn log(config: &Config) -> PathBuf {
    // Where there is no /proc, it can't tell servers apart either: then there is one.
    std::fs::read_link("/proc/self/fd/2").unwrap_or_else(|_| Home::new(&config.data_dir).log_file())
}

/// `number` is that of a daemon's files, `launch` how it was started, and `log` where it logs.
fn run(
    config: &Config,
    reload: &Reload,
    number: Option<u32>,
    launch: Option<Launch>,
    sources: &Sources,
    log: Option<&Path>,
) -> anyhow::Result<()> {
    let home = Home::create(&config.data_dir, ANOTHER_DIR)?;
    let (home, pid_file) = match (config.durability, number) {
        (Some(_), _) => (home.clone(), PidFile::acquire(&home)?),
        (None, Some(number)) => PidFile::acquire_free(home.numbered(number))?,
        (None, None) => PidFile::acquire_free(home.beside_store())?,
    };
    let pid_file = Arc::new(pid_file);
    for warning in config.data_dir_warning.iter().chain(&config.warnings) {
        warn!("{warning}");
    }
    if let Some(warning) = AvailableMemory::detect().warning(config.memory.max) {
        warn!("{warning}");
    }
    for hint in tuning::hints(config) {
        info!("{hint}");
    }
    let format = config.log.format;
    let mut is_first = true;
    let mut serve = || {
        server::run(config, &home.socket_file(), reload, show(launch.is_some()), |started| {
            let mut ready = Ready::new(started, &home, log);
            ready.mended.extend(config.data_dir_warning.clone());
            if config.durability.is_none() && home.has_data() {
                ready.mended.push("the store in that directory is left as it is, and not loaded".to_owned());
            }
            let format = std::mem::take(&mut is_first).then_some(format);
            if let Err(error) = announce(ready, launch.clone(), sources, &home, &pid_file, format) {
                // Clients can be served all the same.
                error!("{error:#}");
            }
            notify::ready();
        })
    };
    let ended = loop {
        match serve() {
            Ok(End::Restart) => info!("restarting to catch up with the cluster"),
            ended => break ended.map(drop),
        }
    };
    ended.map_err(|error| match address_in_use(&error).and_then(in_the_way) {
        Some(other) => anyhow!("{error:#}. {other}"),
        None if is_port_of_root(config, &error) => anyhow!(
            "{error:#}. Ports below 1024 are for root: choose a higher one, or give kvd the capability CAP_NET_BIND_SERVICE"
        ),
        None => error,
    })
}

/// Returns the address if the start failed because it is in use. No other error is the fault of another server.
fn address_in_use(error: &anyhow::Error) -> Option<&config::Address> {
    let CannotListen(address) = error.downcast_ref()?;
    (error.downcast_ref::<std::io::Error>()?.kind() == std::io::ErrorKind::AddrInUse).then_some(address)
}

fn is_port_of_root(config: &Config, error: &anyhow::Error) -> bool {
    let is_denied = |error: &std::io::Error| error.kind() == std::io::ErrorKind::PermissionDenied;
    let mut addresses = config.listen.iter().chain(&config.resp).filter_map(config::Address::tcp);
    error.downcast_ref().is_some_and(is_denied) && addresses.any(|address| (1..1024).contains(&address.port()))
}

/// Where the progress of the loading is told.
fn show(daemon: bool) -> server::Show {
    if daemon {
        return Box::new(progress::send);
    }
    let line = progress::Line::new();
    Box::new(move |text| {
        line.show(text);
        notify::status(text);
    })
}

/// Tells where the server is: `kvd status` by a file, and whoever started it by one line, for which `format` is.
fn announce(
    mut ready: Ready,
    launch: Option<Launch>,
    sources: &Sources,
    home: &Home,
    pid_file: &Arc<PidFile>,
    format: Option<LogFormat>,
) -> anyhow::Result<()> {
    let line = format.map(|format| match format {
        LogFormat::Text => Ok(ready.to_string()),
        LogFormat::Json => serde_json::to_string(&ready),
    });
    ready.launch = launch;
    ready.sources = Some(sources.clone());
    if let Err(error) = ready.write(home) {
        error!("{error:#}; that is tried again, and until then no command finds this server ready");
        tokio::spawn(write_later(ready, home.clone(), Arc::clone(pid_file)));
    }
    line.map_or(Ok(()), |line| say(&line?))
}

/// Writes the file as soon as the disk takes it. Ends with the server's runtime.
async fn write_later(ready: Ready, home: Home, pid_file: Arc<PidFile>) {
    let what = Arc::new((ready, home, pid_file));
    let mut tries = tokio::time::interval(WRITE_PERIOD);
    loop {
        tries.tick().await;
        let what = Arc::clone(&what);
        let write = move || {
            let (ready, home, pid_file) = &*what;
            pid_file.is_replaced() || ready.write(home).is_ok()
        };
        // On a thread that may wait for the disk: this one accepts connections.
        match tokio::task::spawn_blocking(write).await {
            Ok(false) => {}
            Ok(true) => return info!("this server is found from now on"),
            Err(error) => return error!("this server is not found: {error}"),
        }
    }
}
