//! Reads a running server's configuration again, and switches to another file when `kvd reload --config` asks for it.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, OnceLock};

use kvd_config::{CommandLine, Loaded};
use kvd_store::locked;
use toml::Value;
use tracing::warn;

use crate::daemon::{Instance, Launch, Ready, Safeguards, Sources, requested_file};
use crate::flags::ServeArgs;

/// The origin of this process's configuration.
pub(crate) struct ConfigSource {
    args: ServeArgs,
    /// The initial working directory, against which relative paths are resolved.
    dir: PathBuf,
    /// The server's runtime files. Unset until it has locked its pid file.
    instance: OnceLock<Instance>,
    state: Mutex<State>,
}

struct State {
    /// The file that has replaced the original configuration file, if any.
    file: Option<PathBuf>,
    launch: Option<Launch>,
    sources: Sources,
    safeguards: Safeguards,
    /// The values in the configuration file when it was last read.
    in_file: BTreeMap<String, Value>,
}

/// A configuration that has been read, but is not in effect yet.
pub(crate) struct Candidate {
    pub(crate) loaded: Loaded,
    /// The file that `kvd reload --config` has asked for, if any.
    requested: Option<PathBuf>,
}

impl ConfigSource {
    pub(crate) fn new(args: &ServeArgs, dir: PathBuf, loaded: &Loaded, launch: Option<Launch>) -> ConfigSource {
        let sources = Sources::new(loaded, &args.command_line(), &dir);
        let safeguards = Safeguards::new(loaded);
        let state =
            Mutex::new(State { file: None, launch, sources, safeguards, in_file: loaded.layers.in_file().clone() });
        ConfigSource { args: args.clone(), dir, instance: OnceLock::new(), state }
    }

    pub(crate) fn attach(&self, instance: &Instance) {
        self.instance.get_or_init(|| instance.clone());
    }

    /// Adds the launch parameters, the sources and the safeguards to the contents of the ready file.
    pub(crate) fn describe(&self, ready: &mut Ready) {
        let state = locked(&self.state);
        ready.launch.clone_from(&state.launch);
        ready.sources = Some(state.sources.clone());
        ready.safeguards = Some(state.safeguards.clone());
    }

    /// Reads all configuration sources again.
    pub(crate) fn read(&self) -> anyhow::Result<Candidate> {
        let requested = self.instance.get().and_then(requested_file);
        let file = requested.clone().or_else(|| locked(&self.state).file.clone());
        let loaded = kvd_config::load(&self.command_line(file.as_deref()))?;
        Ok(Candidate { loaded, requested })
    }

    /// Records that `candidate` is in effect, for later reloads and for `kvd restart`. `by_config_set` names the settings that
    /// CONFIG SET overrides.
    pub(crate) fn commit(&self, candidate: &Candidate, by_config_set: &[&str]) -> anyhow::Result<()> {
        let mut state = locked(&self.state);
        if let Some(file) = &candidate.requested {
            state.file = Some(file.clone());
            state.launch = state.launch.take().map(|launch| launch.with_config(file));
        }

        let sources = Sources::new(&candidate.loaded, &self.command_line(state.file.as_deref()), &self.dir);
        let mut sources = sources.following(&state.sources, candidate.requested.is_some());

        // An edit is reported until it takes effect, because a signal or another command may have caused this reload.
        let in_file = candidate.loaded.layers.in_file();
        let is_edited = |name: &String| state.in_file.get(name) != in_file.get(name);
        let is_pending = |name: &String| in_file.contains_key(name) && state.sources.has_overridden_edit(name);
        let edited = kvd_config::known_keys().filter(|name| is_edited(name) || is_pending(name));
        sources.record_overridden_edits(edited, &candidate.loaded, by_config_set);
        for (_, warning) in sources.overridden_edits() {
            warn!("{warning}");
        }

        state.in_file.clone_from(in_file);
        let mut safeguards = state.safeguards.clone();
        safeguards.add_authentication(&candidate.loaded.config);
        let has_changed = sources != state.sources || safeguards != state.safeguards || candidate.requested.is_some();
        state.safeguards = safeguards;
        state.sources = sources;
        drop(state);

        if has_changed
            && let Some(instance) = self.instance.get()
            && let Some(mut ready) = Ready::read(instance)?.filter(|ready| ready.pid == std::process::id())
        {
            self.describe(&mut ready);
            ready.write(instance)?;
        }
        Ok(())
    }

    fn command_line<'a>(&'a self, file: Option<&'a Path>) -> CommandLine<'a> {
        let line = self.args.command_line();
        CommandLine { file: file.or(line.file), dir: self.dir.clone(), ..line }
    }
}
