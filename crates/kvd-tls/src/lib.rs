//! Reads certificate and key files for kvd and its clients. Each error names the file, the cause and the remedy.
//!
//! rustls verifies certificate chains and signatures. This crate only loads the files, and parses the certificate
//! fields that rustls does not expose.
//!
//! This crate is internal to kvd. Only the items that `kvd-client` exports are stable.

mod certificate;
mod identity;
mod pem;

use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

pub use certificate::{Certificate, NameAttribute};
pub use identity::{Identity, read_roots, verification_error};
pub use pem::{read_certificates, read_key, read_text};

/// A certificate or key file that cannot be used.
#[derive(Debug, thiserror::Error)]
#[error("cannot use {}: {reason}", path.display())]
pub struct FileError {
    path: PathBuf,
    reason: String,
}

impl FileError {
    fn new(path: &Path, reason: impl ToString) -> Self {
        FileError { path: path.to_owned(), reason: reason.to_string() }
    }
}

/// Formats seconds since 1970 as an RFC 3339 timestamp.
pub fn timestamp(seconds: u64) -> String {
    /// The Unix time of the end of the year 9999, which is the latest time that RFC 3339 can express.
    const LAST_S: u64 = 253_402_300_799;
    humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_secs(seconds.min(LAST_S))).to_string()
}

/// Quotes a path or host name for a suggested shell command.
pub fn quote(word: impl AsRef<Path>) -> String {
    let word = word.as_ref().to_string_lossy();
    shlex::try_quote(&word).map_or_else(|_| format!("{word:?}"), Into::into)
}
