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
    /// The default locations of the configuration file, unless a file was named. Each reload searches them again.
    #[serde(default)]
    config_candidates: Vec<OsString>,
    /// The value of `security.tokens` at startup.
    tokens_file: Option<OsString>,
    /// Whether a flag or a variable set `security.tokens`, so that a reload cannot change it.
    is_tokens_file_fixed: bool,
}

impl Sources {
    pub(crate) fn new(loaded: &Loaded, line: &CommandLine<'_>, dir: &Path) -> Sources {
        let origin = loaded.layers.origin("security.tokens");
        let is_from_file = loaded.file.as_ref().is_some_and(|file| origin.starts_with(&format!("{}:", file.display())));
        let is_file_named = line.file.is_some() || std::env::var_os("KVD_CONFIG").is_some();
        let candidates = if is_file_named { Vec::new() } else { kvd_config::config_candidates() };

        Sources {
            dir: dir.into(),
            config_file: loaded.file.as_ref().map(|file| dir.join(file)).filter(|file| file.is_file()).map(Into::into),
            config_candidates: candidates.iter().map(|file| dir.join(file).into()).collect(),
            tokens_file: loaded.config.tokens.clone().map(Into::into),
            is_tokens_file_fixed: loaded.config.tokens.is_some() && !is_from_file,
        }
    }

    /// Returns the file that the server reads at a reload, which may have been created after the server started.
    pub(crate) fn config_file(&self) -> Option<&Path> {
        let found = self.config_candidates.iter().map(Path::new).find(|file| file.is_file());
        found.or(self.config_file.as_deref().map(Path::new))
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
