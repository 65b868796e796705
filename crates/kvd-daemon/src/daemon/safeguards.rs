//! Keeps an omitted setting from turning authentication off or deleting data.
//!
//! A server records these settings in its ready file, which a persistent server leaves in the data directory. The next start
//! fails if it weakens one of them without an explicit request.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use kvd_config::{Address, Config, ConfigError, Loaded};
use kvd_files::quoted;
use kvd_journal::{Archive, RealDisk};
use kvd_store::PARTITIONS_DIR;
use serde::{Deserialize, Serialize};

use super::sources::is_from_file;

const TOKENS: &str = "security.tokens";
const VERSIONS: &str = "history.versions";

/// The settings that protect a server's data.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Safeguards {
    /// The paths in the settings that turn authentication on, by the name of the setting.
    authentication: BTreeMap<String, String>,
    /// The settings that determine how much data is kept, by name.
    retention: BTreeMap<String, Retention>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Retention {
    /// A count, or a duration in seconds. A lower amount keeps less data.
    amount: u64,
    /// The value in the notation of `--set`.
    text: String,
    source: Source,
}

/// The origin of a value.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Source {
    Default,
    File(String),
    FlagOrVariable,
}

impl Source {
    fn of(loaded: &Loaded, name: &str) -> Source {
        let Some((_, setting)) = loaded.layers.settings().find(|(other, _)| *other == name) else {
            return Source::Default;
        };
        match &loaded.config.file {
            Some(file) if is_from_file(loaded, &setting.origin) => Source::File(file.display().to_string()),
            _ => Source::FlagOrVariable,
        }
    }

    /// Returns whether a value from this source replaces a value from `previous` on purpose. A file that did not set the
    /// previous value does not count, because `kvd config init` writes every default, which an omitted flag then uncovers.
    fn is_deliberate_after(&self, previous: &Source) -> bool {
        match self {
            Source::Default => false,
            Source::File(_) => previous == self || *previous == Source::Default,
            Source::FlagOrVariable => true,
        }
    }
}

impl Safeguards {
    pub(crate) fn new(loaded: &Loaded) -> Safeguards {
        let config = &loaded.config;
        let mut safeguards = Safeguards::default();
        safeguards.add_authentication(config);
        let Some(durability) = config.durability else { return safeguards };

        let mut amounts = vec![
            (VERSIONS, config.history.versions as u64),
            ("storage.keep_for", durability.keep_for.unwrap_or_default().as_secs()),
            // This also counts without `backup.to`, because a later start with that setting would prune the backups.
            ("backup.keep", config.backup.keep as u64),
        ];
        if config.history.versions > 0 {
            amounts.push(("history.deleted_keys", config.history.deleted_keys as u64));
        }

        for (name, amount) in amounts {
            let value = loaded.value(name).expect("these settings have defaults");
            let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
            safeguards.retention.insert(name.to_owned(), Retention { amount, text, source: Source::of(loaded, name) });
        }
        safeguards
    }

    /// Records the settings in `config` that turn authentication on. A reload can add or change them, but not remove them.
    pub(crate) fn add_authentication(&mut self, config: &Config) {
        let has_tls = config.client_addresses().any(|address| matches!(address, Address::Tls(_)));
        let paths = [
            (TOKENS, config.tokens.as_ref()),
            ("security.admin_token_file", config.admin_token_file.as_ref()),
            ("tls.client_ca", config.tls.client_ca.as_ref().filter(|_| has_tls)),
        ];
        for (name, path) in paths {
            if let Some(path) = path {
                self.authentication.insert(name.to_owned(), path.display().to_string());
            }
        }
    }

    /// Records that history was off, if that is not recorded and the files in `dir` show it. They do not show how many versions
    /// were kept.
    pub(super) fn infer_history(&mut self, dir: &Path) {
        if !self.retention.contains_key(VERSIONS) && !keeps_history(dir) {
            let no_history = Retention { amount: 0, text: "0".to_owned(), source: Source::Default };
            self.retention.insert(VERSIONS.to_owned(), no_history);
        }
    }

    pub(crate) fn has_authentication(&self) -> bool {
        !self.authentication.is_empty()
    }

    pub(crate) fn require_tokens(&mut self, file: &Path) {
        self.authentication.insert(TOKENS.to_owned(), file.display().to_string());
    }

    pub(crate) fn without_retention(self) -> Safeguards {
        Safeguards { retention: BTreeMap::new(), ..self }
    }

    /// Returns the flags with which a server meets these safeguards.
    pub(crate) fn flags(&self) -> Vec<String> {
        let authentication = self.authentication.iter().map(|(name, path)| flag(name, path));
        let configured = self.retention.iter().filter(|(_, kept)| kept.source != Source::Default && kept.amount > 0);
        authentication.chain(configured.map(|(name, kept)| flag(name, &kept.text))).collect()
    }

    /// Fails if a server with the configuration `loaded` would weaken these safeguards by accident.
    pub(crate) fn check_start(&self, loaded: &Loaded) -> Result<(), ConfigError> {
        let dir = &loaded.config.data_dir;
        let next = Safeguards::new(loaded);
        let mut problems = Vec::from_iter(self.lost_authentication(&next, &loaded.config));
        problems.extend(self.lost_data(&next, dir, |_| true));
        refuse(&problems)
    }

    /// Fails if a command that rewrites the store in `dir` with the configuration `loaded` would delete older versions.
    pub(crate) fn check_conversion(&self, loaded: &Loaded, dir: &Path) -> Result<(), ConfigError> {
        refuse(&self.lost_data(&Safeguards::new(loaded), dir, |name| name.starts_with("history.")))
    }

    fn lost_authentication(&self, next: &Safeguards, config: &Config) -> Option<String> {
        // Client certificates do not replace tokens, because they apply only to TLS addresses.
        let is_kept =
            if self.authentication.contains_key(TOKENS) { config.tokens.is_some() } else { next.has_authentication() };
        if is_kept || !self.has_authentication() || config.is_auth_disabled {
            return None;
        }

        let flags: Vec<String> = self.authentication.iter().map(|(name, path)| flag(name, path)).collect();
        Some(format!(
            "{} was last served with authentication, but the new server would not require the tokens or certificates. To keep \
             authentication, restore the settings or add `{}`. To turn it off, set {TOKENS} to \"none\", as with `{}`",
            config.data_dir.display(),
            flags.join(" "),
            flag(TOKENS, "none")
        ))
    }

    /// Describes each setting for which `next` keeps less data by accident, among those whose name `is_relevant` accepts.
    fn lost_data(&self, next: &Safeguards, dir: &Path, is_relevant: fn(&str) -> bool) -> Vec<String> {
        let shown = dir.display();
        let mut problems = Vec::new();

        for (name, new) in next.retention.iter().filter(|(name, _)| is_relevant(name)) {
            match self.retention.get(name) {
                Some(old) if new.amount < old.amount && !new.source.is_deliberate_after(&old.source) => {
                    let in_file = match &old.source {
                        Source::File(file) => format!(", or set that value in {file}"),
                        Source::Default | Source::FlagOrVariable => String::new(),
                    };
                    problems.push(format!(
                        "{shown} was last served with {name} = {}, but it is now {}, which would delete older data. To keep that \
                         data, restore the setting or add `{}`. To delete it, add `{}`{in_file}",
                        old.text,
                        new.text,
                        flag(name, &old.text),
                        flag(name, &new.text)
                    ));
                }
                // Without a record, a file does not count as a request, because `kvd config init` writes the default.
                None if name == VERSIONS
                    && new.amount == 0
                    && new.source != Source::FlagOrVariable
                    && keeps_history(dir) =>
                {
                    problems.push(format!(
                        "{shown} has older versions of keys, but {VERSIONS} is 0, which would delete them. To keep N versions \
                         of each key, add `--history N`. To delete them, add `--history 0`"
                    ));
                }
                _ => {}
            }
        }
        problems
    }
}

fn flag(name: &str, value: &str) -> String {
    format!("--set {name}={}", quoted(Path::new(value)))
}

fn refuse(problems: &[String]) -> Result<(), ConfigError> {
    if problems.is_empty() { Ok(()) } else { Err(ConfigError::new(problems.join("\n"))) }
}

/// Returns whether the files of the store or of a replica show that it keeps older versions. The command that opens the store
/// reports any files that are missing or unreadable.
fn keeps_history(dir: &Path) -> bool {
    let has_history = |dir: PathBuf| {
        let archive = RealDisk::open(&dir).and_then(|disk| Archive::open(&disk));
        archive.is_ok_and(|archive| archive.keeps_history())
    };
    let replicas = fs::read_dir(dir.join(PARTITIONS_DIR)).into_iter().flatten().flatten().map(|entry| entry.path());
    replicas.chain([dir.to_owned()]).any(has_history)
}
