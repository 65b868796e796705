//! The settings of the log.

use serde::{Deserialize, Serialize};

use crate::units;

/// The `[log]` table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a table")]
pub struct Log {
    /// The minimum severity of logged events.
    pub level: LogLevel,
    /// The format of log events and of the startup line.
    pub format: LogFormat,
    /// The size at which a background server rotates its log file, or 0 for never.
    #[serde(with = "units::size")]
    pub rotate_bytes: usize,
}

impl Default for Log {
    fn default() -> Log {
        Log { level: LogLevel::default(), format: LogFormat::default(), rotate_bytes: 8 << 20 }
    }
}

/// Log levels, from most to least verbose.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum LogLevel {
    Trace,
    Debug,
    #[default]
    Info,
    Warn,
    Error,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    /// One line of human-readable text per event.
    #[default]
    Text,
    /// One JSON object per line.
    Json,
}
