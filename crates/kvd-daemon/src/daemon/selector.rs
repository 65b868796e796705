//! Selects the server that a command applies to, by data directory or listen address. If several in-memory servers in
//! one directory match, the command fails and lists them.

use std::{fs, iter};

use anyhow::bail;
use kvd_config::{Address, Config, Loaded};

use super::admin_client::is_listened_on;
use super::running::{holder, ready_servers};
use super::sources::is_same_file;
use super::state::{line, list_running, running};
use super::{Instance, Ready};

/// The command-line criteria that select a server.
pub(crate) struct ServerSelector {
    /// The `--listen` addresses, of which the server must use one. Empty if none were given.
    pub(crate) listen: Vec<Address>,
    /// Whether `--data-dir` was given, which restricts the search to that directory.
    pub(crate) is_dir_named: bool,
    /// Whether `--in-memory` was given.
    pub(crate) is_in_memory_named: bool,
}

impl ServerSelector {
    /// Returns the matching servers: several if the selection is ambiguous, none if no server uses the given address.
    /// If no running server in the directory matches, returns a killed instance or the next free one.
    pub(super) fn find(&self, config: &Config) -> anyhow::Result<Vec<Instance>> {
        let here = Instance::all_in(&config.data_dir);
        let running: Vec<Instance> = running(&here)?.into_iter().map(|(instance, _)| instance).collect();
        let is_killed = |instance: &Instance| !running.contains(instance) && instance.recorded_launch().is_some();
        let killed: Vec<Instance> = here.into_iter().filter(is_killed).collect();
        if self.listen.is_empty() {
            return Ok(self.of_directory(config, &running, &killed));
        }

        let ready = if self.is_dir_named { None } else { Some(ready_servers()) };
        let elsewhere = ready.into_iter().flatten().map(|(instance, _)| instance);
        // Prefer running servers to killed ones.
        for instance in running.iter().cloned().chain(elsewhere).chain(killed) {
            if Ready::read(&instance)?.is_some_and(|ready| ready.serves_one_of(&self.listen)) {
                return Ok(vec![instance]);
            }
        }
        Ok(Vec::new())
    }

    /// Returns the matching servers when no listen address was given.
    fn of_directory(&self, config: &Config, running: &[Instance], killed: &[Instance]) -> Vec<Instance> {
        let fits = |instance: &&Instance| instance.is_in_memory() == config.durability.is_none();
        let mut selected: Vec<Instance> = running.iter().filter(fits).cloned().collect();
        if selected.is_empty() {
            if let Some(killed) = killed.iter().find(fits) {
                return vec![killed.clone()];
            }
            // Unless `--in-memory` was given, fall back to a running server with the other persistence mode. If the
            // directory has data or a killed server, consider only the first instance, because the others are unrelated
            // in-memory servers.
            let first = Instance::new(&config.data_dir);
            let is_alone = killed.is_empty() && !kvd_store::has_data(first.dir());
            let is_candidate = |instance: &&Instance| !self.is_in_memory_named && (is_alone || **instance == first);
            selected = running.iter().filter(is_candidate).cloned().collect();
        }

        if selected.is_empty() {
            let mut numbers = iter::successors(Some(Instance::new(&config.data_dir)), |instance| Some(instance.next()));
            let absent = killed.first().cloned().or_else(|| numbers.find(|instance| !running.contains(instance)));
            return absent.into_iter().collect();
        }

        narrow(&mut selected, config);
        selected
    }

    /// Returns the selected server, or `None` if no server uses the given address. Fails if several servers match.
    pub(super) fn find_one(&self, config: &Config) -> anyhow::Result<Option<Instance>> {
        one_of(self.find(config)?, config)
    }

    /// Returns the server that is running in `./data`, as after `make run`, if it reads the same configuration file as this
    /// command, and neither a flag nor a setting selects a server.
    pub(super) fn find_local(&self, loaded: &Loaded) -> Option<Instance> {
        let is_dir_set = loaded.layers.settings().any(|(name, _)| name == "storage.dir");
        if is_dir_set || self.is_in_memory_named || !self.listen.is_empty() {
            return None;
        }

        // The directory is only a guess, so it is not an error if it is missing or belongs to another user.
        let instance = Instance::new(&fs::canonicalize("data").ok()?);
        holder(&instance).ok()??;
        let sources = Ready::read(&instance).ok()??.sources?;

        let servers_file = sources.config_file().and_then(|file| fs::canonicalize(file).ok());
        let commands_file = loaded.file.as_ref().and_then(|file| fs::canonicalize(file).ok());
        (servers_file == commands_file).then_some(instance)
    }

    /// Returns a warning for each option that `--listen` overrules. `is_dir_set` says whether `config` sets `storage.dir`.
    pub(crate) fn overruled(&self, config: &Config, is_dir_set: bool) -> anyhow::Result<Vec<String>> {
        let mut warnings = Vec::new();
        if self.listen.is_empty() {
            return Ok(warnings);
        }

        for instance in self.find(config)? {
            let dir = instance.dir().display();
            if self.is_in_memory_named && !instance.is_in_memory() {
                warnings.push(format!(
                    "--in-memory has no effect, because --listen selects the persistent server in {dir}"
                ));
            }
            if is_dir_set && !is_same_file(instance.dir(), &config.data_dir) {
                warnings.push(format!(
                    "storage.dir is {}, but --listen selects the server in {dir}. To search only one directory, add --data-dir",
                    config.data_dir.display()
                ));
            }
        }
        Ok(warnings)
    }

    /// Returns the flags of the running server that `kvd reload` would select, for a hint.
    pub(crate) fn flags_of_running(&self, loaded: &Loaded) -> Option<String> {
        let selected = self.find_one(&loaded.config).ok().flatten();
        let running = selected.filter(|instance| matches!(holder(instance), Ok(Some(_))));
        Some(running.or_else(|| self.find_local(loaded))?.flags())
    }

    /// Like [`find_one`](ServerSelector::find_one), but also considers killed in-memory servers. The user may want to
    /// restart a killed server, and restarting a running in-memory server instead would erase its data.
    pub(super) fn find_to_restart(&self, config: &Config) -> anyhow::Result<Option<Instance>> {
        let mut found = self.find(config)?;
        if self.listen.is_empty() && found.iter().all(Instance::is_in_memory) {
            let here = Instance::all_in(&config.data_dir).into_iter();
            let killed = here.filter(|instance| instance.is_in_memory() && instance.recorded_launch().is_some());
            let others: Vec<Instance> = killed.filter(|instance| !found.contains(instance)).collect();
            found.extend(others);
            narrow(&mut found, config);
        }
        one_of(found, config)
    }

    /// Fails if a server may be using one of the addresses without being found, because it is still starting or belongs
    /// to another user.
    pub(super) fn check_unused(&self, config: &Config) -> anyhow::Result<()> {
        if self.listen.is_empty() {
            return Ok(());
        }

        let mut starting = running(&Instance::all_in(&config.data_dir))?;
        starting.retain(|(instance, _)| !instance.ready_file().exists());
        let starting = starting.iter().map(|(instance, pid)| instance.running_message(*pid));
        let taken = self.listen.iter().filter(|address| is_listened_on(address)).map(|address| {
            format!(
                "{address} is in use by another program, or by a kvd that is still starting or belongs to \
                 another user"
            )
        });

        let reasons: Vec<String> = taken.chain(starting).collect();
        if !reasons.is_empty() {
            bail!("{}\n{}\nnothing was done", self.not_found(config)?, reasons.join("\n"));
        }
        Ok(())
    }

    /// Returns the message that no server listens on the given addresses.
    pub(super) fn not_found(&self, config: &Config) -> anyhow::Result<String> {
        let addresses: Vec<String> = self.listen.iter().map(Address::to_string).collect();
        let addresses = addresses.join(" or ");
        let here = list_running(&Instance::all_in(&config.data_dir))?;
        let hint = if here.is_empty() { String::new() } else { format!("; running servers:\n{here}") };
        Ok(format!("no ready kvd is listening on {addresses}{hint}"))
    }
}

/// Narrows `found` to the server that uses the configured listen address, if exactly one does.
fn narrow(found: &mut Vec<Instance>, config: &Config) {
    let ready = |instance: &Instance| Ready::read(instance).ok().flatten();
    let serves = |instance: &Instance| ready(instance).is_some_and(|ready| ready.serves_one_of(&config.listen));
    if config.is_listen_set && found.iter().filter(|instance| serves(instance)).count() == 1 {
        found.retain(serves);
    }
}

/// Returns the only server in `found`, if any. Fails with a list of the candidates if there are several.
fn one_of(mut found: Vec<Instance>, config: &Config) -> anyhow::Result<Option<Instance>> {
    if found.len() > 1 {
        let count = found.len();
        let dir = config.data_dir.display();
        let lines: anyhow::Result<Vec<String>> =
            found.iter().map(|instance| line(instance, holder(instance)?)).collect();
        bail!("{count} servers in {dir} match, so nothing was done; select one with:\n{}", lines?.join("\n"));
    }
    Ok(found.pop())
}
