//! The settings of a `kvd reload` or `kvd restart` command itself. They select the server, which has its own sources. A file
//! named with `--config` replaces the server's file, and any other setting that does not reach the server is reported.

use std::path::Path;

use kvd_config::Loaded;
use kvd_files::quoted;

use super::sources::{is_from_file, is_same_file, override_warning, setting_variables};
use super::{Ready, Sources};

/// The variables that do their job by selecting a server.
const SELECTING: [&str; 2] = ["KVD_STORAGE__DIR", "KVD_STORAGE__IN_MEMORY"];

pub(crate) struct OwnSettings<'a> {
    pub(crate) loaded: &'a Loaded,
    /// Whether `--config` was given.
    pub(crate) is_file_named: bool,
}

impl OwnSettings<'_> {
    /// Returns the absolute path of the command's configuration file, if another process can read the same contents there.
    fn shared_file(&self) -> Option<&Path> {
        let is_private = |file: &Path| ["/dev/stdin", "/dev/fd", "/proc/self"].iter().any(|dir| file.starts_with(dir));
        self.loaded.config.file.as_deref().filter(|file| file.is_file() && !is_private(file))
    }

    /// Returns the file that the server must switch to, if `--config` names a file that it does not read yet.
    pub(super) fn new_file(&self, ready: &Ready) -> Option<&Path> {
        self.shared_file().filter(|_| self.is_file_named && !self.is_read_by(ready))
    }

    /// Returns whether the server reads the command's configuration file.
    pub(super) fn is_read_by(&self, ready: &Ready) -> bool {
        let servers_file = ready.sources.as_ref().and_then(Sources::config_file);
        servers_file.zip(self.loaded.config.file.as_deref()).is_some_and(|(left, right)| is_same_file(left, right))
    }

    /// Returns a warning for each source of this command that the server does not use.
    pub(super) fn unapplied(&self, ready: &Ready) -> Vec<String> {
        let Some(sources) = &ready.sources else { return Vec::new() };
        let mut warnings = Vec::from_iter(self.unapplied_file(ready, sources));

        for variable in setting_variables() {
            let name = variable.0.to_string_lossy();
            let is_address = name == "KVD_SERVER__LISTEN" && ready.serves_one_of(&self.loaded.config.listen);
            if !is_address && !SELECTING.contains(&&*name) && !sources.has_variable(&variable) {
                warnings.push(format!(
                    "{name} was not applied, because the server keeps the environment that it was started with. Put the \
                     setting into its configuration file, or stop the server and start it with this variable"
                ));
            }
        }
        warnings
    }

    fn unapplied_file(&self, ready: &Ready, sources: &Sources) -> Option<String> {
        let file = self.loaded.config.file.as_deref().filter(|_| !self.is_read_by(ready))?;
        let has_settings = self.loaded.layers.settings().any(|(_, setting)| is_from_file(self.loaded, &setting.origin));
        let drops_settings = self.is_file_named && sources.config_file().is_some();
        if !has_settings && !drops_settings {
            return None;
        }

        let servers_file =
            sources.config_file().map_or("no configuration file".to_owned(), |file| file.display().to_string());
        let advice = match self.shared_file() {
            Some(file) => format!("add `--config {}`", quoted(file)),
            None => "name a regular file with --config".to_owned(),
        };
        Some(format!(
            "{} was not applied, because the server reads {servers_file}. To switch files, {advice}",
            file.display()
        ))
    }

    /// Returns a warning for each setting in the command's file that a flag or a variable of the server overrides, unless the
    /// server reports that itself.
    pub(super) fn overridden(&self, ready: &Ready) -> Vec<String> {
        let in_file = self.loaded.layers.settings().filter(|(_, setting)| is_from_file(self.loaded, &setting.origin));
        let warnings = in_file.filter_map(|(name, setting)| {
            let sources = ready.sources.as_ref().filter(|sources| !sources.has_overridden_edit(name))?;
            Some(override_warning(&format!("{name} ({})", setting.origin), sources.override_of(name)?))
        });
        warnings.collect()
    }
}
