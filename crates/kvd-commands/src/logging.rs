//! Sets up logging to standard error, one event per line.

use std::fs::File;
use std::io;

use anyhow::{Context, anyhow};
use tracing::level_filters::LevelFilter;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{Registry, fmt, reload};

use kvd_config::{Log, LogFormat, LogLevel};
use kvd_store::AUDIT;

/// A handle for changing the log level and destination at run time.
pub(crate) struct Logging(reload::Handle<Targets, Registry>);

/// Installs the global logger. Must be called only once.
pub(crate) fn start(log: &Log) -> anyhow::Result<Logging> {
    let (filter, handle) = reload::Layer::new(filter(log.level));
    let registry = tracing_subscriber::registry().with(filter);
    let lines = fmt::layer().with_writer(io::stderr).with_ansi(false);
    match log.format {
        LogFormat::Text => registry.with(lines).try_init(),
        LogFormat::Json => registry.with(lines.json().flatten_event(true)).try_init(),
    }
    .map_err(|error| anyhow!("cannot start logging: {error}"))?;
    Ok(Logging(handle))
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
