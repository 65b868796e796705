//! Sets up logging to standard error, one event per line.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Once;

use anyhow::{Context, anyhow};
use tracing::level_filters::LevelFilter;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{Registry, fmt, reload};

use kvd_config::{Log, LogFormat, LogLevel};
use kvd_store::AUDIT;

use crate::daemon::open_log;

/// A handle for changing the log level and destination at run time.
pub(crate) struct Logging(reload::Handle<Targets, Registry>);

/// Installs the global logger. Must be called only once. `file` is the path of standard error in a background server.
pub(crate) fn start(log: &Log, file: Option<PathBuf>) -> anyhow::Result<Logging> {
    let (filter, handle) = reload::Layer::new(filter(log.level));
    let registry = tracing_subscriber::registry().with(filter);
    let rotate_bytes = log.rotate_bytes as u64;
    let rotated_file = if rotate_bytes > 0 { file } else { None };
    let first_failure = Once::new();
    let writer = move || {
        let mut stderr = io::stderr().lock();
        if let Some(path) = &rotated_file
            && let Err(error) = rotate_if_full(path, rotate_bytes)
        {
            // The logger cannot log its own errors, and a failure of this write cannot be reported anywhere.
            first_failure.call_once(|| drop(writeln!(stderr, "cannot rotate the log: {error:#}")));
        }
        stderr
    };

    let lines = fmt::layer().with_writer(writer).with_ansi(false);
    match log.format {
        LogFormat::Text => registry.with(lines).try_init(),
        LogFormat::Json => registry.with(lines.json().flatten_event(true)).try_init(),
    }
    .map_err(|error| anyhow!("cannot start logging: {error}"))?;
    Ok(Logging(handle))
}

/// Continues the log in a new file if standard error has reached `bytes_max`. One older file is kept.
fn rotate_if_full(path: &Path, bytes_max: u64) -> anyhow::Result<()> {
    if (rustix::fs::fstat(io::stderr())?.st_size as u64) < bytes_max {
        return Ok(());
    }
    match fs::rename(path, path.with_added_extension("old")) {
        // Another program or an earlier attempt has already renamed the file.
        Err(error) if error.kind() == ErrorKind::NotFound => {}
        renamed => renamed?,
    }
    Ok(rustix::stdio::dup2_stderr(open_log(path)?)?)
}

impl Logging {
    pub(crate) fn set_level(&self, level: LogLevel) -> anyhow::Result<()> {
        self.0.reload(filter(level)).context("cannot change the log level")
    }

    /// Redirects standard error, and therefore the log, to `file`.
    pub(crate) fn redirect_to(&self, file: &File) -> io::Result<()> {
        Ok(rustix::stdio::dup2_stderr(file)?)
    }
}

/// The log target and level for openraft, whose warnings and info messages are useful only to its developers.
const CONSENSUS: (&str, LevelFilter) = ("openraft", LevelFilter::ERROR);

/// Builds the filter for `level`. Audit events are logged at every level.
fn filter(level: LogLevel) -> Targets {
    let level = match level {
        LogLevel::Trace => LevelFilter::TRACE,
        LogLevel::Debug => LevelFilter::DEBUG,
        LogLevel::Info => LevelFilter::INFO,
        LogLevel::Warn => LevelFilter::WARN,
        LogLevel::Error => LevelFilter::ERROR,
    };
    let consensus = if level > LevelFilter::INFO { level } else { CONSENSUS.1 };
    Targets::new().with_default(level).with_target(AUDIT, LevelFilter::INFO).with_target(CONSENSUS.0, consensus)
}
