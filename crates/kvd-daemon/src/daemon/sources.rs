//! The configuration files of a running server. `kvd token` uses them to find the token file of the server selected by
//! `--data-dir` or `--listen`, and to detect other servers that share a token file.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use kvd_config::{CommandLine, Loaded};

/// The sources that a server records at its start and at each reload. The paths are `OsString`s because those
/// serialize even if they are not UTF-8.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Sources {
    /// The server's initial working directory, against which relative paths are resolved.
    dir: OsString,
    /// The configuration file, if it is a regular file.
    config_file: Option<OsString>,
    /// The default locations of the configuration file, unless a file was named. Each reload searches them again.
    #[serde(default)]
    config_candidates: Vec<OsString>,
    /// The value of `security.tokens` that is in effect.
    tokens_file: Option<OsString>,
    /// Whether a flag or a variable set `security.tokens`, so that a reload cannot change it.
    is_tokens_file_fixed: bool,
    /// The environment variables that hold settings.
    #[serde(default)]
    variables: Vec<(OsString, OsString)>,
    /// The settings that a flag or a variable overrides, each with its origin.
    #[serde(default)]
    overrides: Vec<(String, String)>,
    /// The settings whose edits in the configuration file have no effect, each with the warning that says why.
    #[serde(default)]
    overridden_edits: Vec<(String, String)>,
}

/// Returns the warning about a setting in the configuration file that a flag or a variable overrides.
pub(super) fn override_warning(setting: &str, origin: &str) -> String {
    format!(
        "{setting} has no effect, because the server was started with {origin}. To change that, stop the server and start it \
         again"
    )
}

fn config_set_warning(name: &str) -> String {
    format!(
        "{name} has no effect, because CONFIG SET overrides it. To remove the override, run `kvcli config set {name} default`"
    )
}

/// Returns whether the setting with this origin comes from the configuration file.
pub(crate) fn is_from_file(loaded: &Loaded, origin: &str) -> bool {
    loaded.file.as_ref().is_some_and(|file| origin.starts_with(&format!("{}:", file.display())))
}

/// Returns the environment variables of this process that hold settings.
pub(super) fn setting_variables() -> Vec<(OsString, OsString)> {
    std::env::vars_os().filter(|(name, _)| is_setting_variable(&name.to_string_lossy())).collect()
}

pub(super) fn is_setting_variable(name: &str) -> bool {
    name.starts_with("KVD_") && name.contains("__")
}

/// Returns whether two paths lead to the same existing file or directory.
pub(super) fn is_same_file(left: &Path, right: &Path) -> bool {
    left.canonicalize().is_ok_and(|left| right.canonicalize().is_ok_and(|right| left == right))
}

impl Sources {
    pub(crate) fn new(loaded: &Loaded, line: &CommandLine<'_>, dir: &Path) -> Sources {
        let origin = loaded.layers.origin("security.tokens");
        let overrides = loaded.layers.settings().filter(|(_, setting)| !is_from_file(loaded, &setting.origin));
        let is_file_named = line.file.is_some() || std::env::var_os("KVD_CONFIG").is_some();
        let candidates = if is_file_named { Vec::new() } else { kvd_config::config_candidates() };

        Sources {
            dir: dir.into(),
            config_file: loaded.file.as_ref().map(|file| dir.join(file)).filter(|file| file.is_file()).map(Into::into),
            config_candidates: candidates.iter().map(|file| dir.join(file).into()).collect(),
            tokens_file: loaded.config.tokens.clone().map(Into::into),
            is_tokens_file_fixed: loaded.config.tokens.is_some() && !is_from_file(loaded, origin),
            variables: setting_variables(),
            overrides: overrides.map(|(name, setting)| (name.to_owned(), setting.origin.clone())).collect(),
            overridden_edits: Vec::new(),
        }
    }

    /// Returns these sources as the successors of `previous` after a reload. A reload never removes the token file. A
    /// configuration file that has gone stays on record until it is replaced on purpose, so that a restart notices the loss.
    pub(crate) fn following(mut self, previous: &Sources, is_switched: bool) -> Sources {
        if !is_switched && previous.lost_file().is_some() {
            self.config_file.clone_from(&previous.config_file);
        }
        self.tokens_file = self.tokens_file.or_else(|| previous.tokens_file.clone());
        self
    }

    /// Records which of the `edited` settings a flag, a variable or CONFIG SET overrides.
    pub(crate) fn record_overridden_edits(
        &mut self,
        edited: impl Iterator<Item = String>,
        loaded: &Loaded,
        by_config_set: &[&str],
    ) {
        for name in edited {
            let in_file = loaded.layers.in_file().get(&name);
            if in_file.is_some() && in_file != loaded.value(&name) {
                let warning = override_warning(&name, loaded.layers.origin(&name));
                self.overridden_edits.push((name, warning));
            } else if by_config_set.contains(&name.as_str()) {
                let warning = config_set_warning(&name);
                self.overridden_edits.push((name, warning));
            }
        }
    }

    /// Returns the name of each edited setting that has no effect, with the warning that says why.
    pub(crate) fn overridden_edits(&self) -> &[(String, String)] {
        &self.overridden_edits
    }

    pub(crate) fn has_overridden_edit(&self, name: &str) -> bool {
        self.overridden_edits.iter().any(|(edited, _)| edited == name)
    }

    /// Returns the configuration file that the server has read last.
    pub(super) fn recorded_file(&self) -> Option<&Path> {
        self.config_file.as_deref().map(Path::new)
    }

    /// Returns the server's configuration file if it no longer exists.
    pub(super) fn lost_file(&self) -> Option<&Path> {
        self.recorded_file().filter(|file| !file.exists())
    }

    /// Returns the token file that is in effect.
    pub(super) fn recorded_tokens_file(&self) -> Option<&Path> {
        self.tokens_file.as_deref().map(Path::new)
    }

    pub(super) fn has_variable(&self, variable: &(OsString, OsString)) -> bool {
        self.variables.contains(variable)
    }

    /// Returns the flag or variable that overrides the configuration file's value of a setting, if any.
    pub(super) fn override_of(&self, name: &str) -> Option<&str> {
        self.overrides.iter().find(|(overridden, _)| overridden == name).map(|(_, origin)| origin.as_str())
    }

    /// Returns the file that the server reads at a reload, which may have been created after the server started.
    pub(crate) fn config_file(&self) -> Option<&Path> {
        let found = self.config_candidates.iter().map(Path::new).find(|file| file.is_file());
        found.or(self.recorded_file())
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
