//! The configuration files of a running server. `kvd token` uses them to find the token file of the server selected by
//! `--data-dir` or `--listen`, and to detect other servers that share a token file.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use kvd_config::{CommandLine, Loaded};

/// The file paths recorded when a server starts. They are `OsString`s because those serialize even if they are not
/// UTF-8.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Sources {
    /// The server's initial working directory, against which relative paths are resolved.
    dir: OsString,
    /// The configuration file, if it is a regular file.
    config_file: Option<OsString>,
    /// The value of `security.tokens` at startup.
    tokens_file: Option<OsString>,
    /// Whether a flag or a variable set `security.tokens`, so that a reload cannot change it.
    is_tokens_file_fixed: bool,
}

impl Sources {
    pub(crate) fn new(loaded: &Loaded, dir: &Path) -> Sources {
        let origin = loaded.layers.origin("security.tokens");
        let is_from_file = loaded.file.as_ref().is_some_and(|file| origin.starts_with(&format!("{}:", file.display())));
        Sources {
            dir: dir.into(),
            config_file: loaded.file.as_ref().map(|file| dir.join(file)).filter(|file| file.is_file()).map(Into::into),
            tokens_file: loaded.config.tokens.clone().map(Into::into),
            is_tokens_file_fixed: loaded.config.tokens.is_some() && !is_from_file,
        }
    }

    pub(crate) fn config_file(&self) -> Option<&Path> {
        self.config_file.as_deref().map(Path::new)
    }

    /// Returns the warnings about the units in the configuration file. The server reports an invalid file itself.
    pub(super) fn months_warnings(&self) -> Vec<String> {
        self.load_file().map(|loaded| loaded.layers.months_warnings()).unwrap_or_default()
    }

    fn load_file(&self) -> Option<Loaded> {
        let file = Some(self.config_file()?);
        let line =
            CommandLine { file, dir: self.dir.clone().into(), skips_listen_checks: true, ..CommandLine::default() };
        kvd_config::load(&line).ok()
    }

    /// Returns the token file that the server uses after a reload.
    pub(crate) fn tokens_file(&self) -> Option<PathBuf> {
        // The server keeps its token file if the configuration has become invalid, or no longer names one.
        let current =
            if self.is_tokens_file_fixed { None } else { self.load_file().and_then(|loaded| loaded.config.tokens) };
        current.or_else(|| self.tokens_file.clone().map(Into::into))
    }
}
