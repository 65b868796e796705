//! Stores a standalone server's settings from CONFIG SET in its data directory. A cluster replicates them instead.

use std::collections::BTreeMap;
use std::fs;
use std::io::{ErrorKind, Write as _};
use std::path::Path;

use anyhow::Context as _;
use kvd_cluster::{EntryKind, ReplicatedEntries};
use kvd_config::Config;
use kvd_files::{AtomicFile, sync_dir};
use kvd_rest::settings::SettingEntry;
use serde::{Deserialize, Serialize};

use crate::data_dir::OVERRIDES_FILE;

#[derive(PartialEq, Eq, Serialize, Deserialize)]
struct Override {
    /// The value in the notation of CONFIG SET.
    value: String,
    /// The configured value that it replaces, in TOML syntax, or `None` if the setting had its default.
    configured: Option<String>,
}

/// The contents of the file, by the names of the settings.
type Overrides = BTreeMap<String, Override>;

/// Returns the stored overrides in their replicated form. An override ends when its setting is configured with a new value.
pub fn read_overrides(config: &Config) -> anyhow::Result<ReplicatedEntries> {
    let mut entries = ReplicatedEntries::new();
    if config.durability.is_none() {
        return Ok(entries);
    }

    for (name, stored) in read(&config.data_dir)? {
        let configured = configured_value(&config.listed_settings, &name);
        if configured.is_none() || configured == stored.configured {
            entries.extend(EntryKind::Setting(&name).encode(Some(&stored.value)));
        }
    }
    Ok(entries)
}

/// Returns whether `entries` override a memory setting, so that the data can exceed the configured limit.
pub fn overrides_memory(entries: &ReplicatedEntries) -> bool {
    ["memory.max", "memory.policy"].iter().any(|name| EntryKind::Setting(name).decode(entries).is_some())
}

/// Durably replaces the stored overrides with `values`, which override `settings`. Writes nothing if they are unchanged.
pub fn write_overrides(dir: &Path, values: &BTreeMap<&str, String>, settings: &[SettingEntry]) -> anyhow::Result<()> {
    let mut overrides = Overrides::new();
    for (name, value) in values {
        let configured = configured_value(settings, name);
        overrides.insert((*name).to_owned(), Override { value: value.clone(), configured });
    }
    if read(dir).is_ok_and(|stored| stored == overrides) {
        return Ok(());
    }

    let path = dir.join(OVERRIDES_FILE);
    let text = toml::to_string(&overrides)?;
    let write = || {
        if overrides.is_empty() {
            fs::remove_file(&path)?;
            return sync_dir(dir);
        }
        let mut file = AtomicFile::new(&path)?;
        file.write_all(text.as_bytes())?;
        file.replace()
    };
    write().with_context(|| format!("cannot write {}", path.display()))
}

/// Removes the stored overrides of a server that has become a cluster member.
pub(crate) fn remove_overrides(dir: &Path) -> anyhow::Result<()> {
    write_overrides(dir, &BTreeMap::new(), &[])
}

fn read(dir: &Path) -> anyhow::Result<Overrides> {
    let path = dir.join(OVERRIDES_FILE);
    let context =
        || format!("cannot read the settings from CONFIG SET in {}; to discard them, remove that file", path.display());
    match fs::read_to_string(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Overrides::new()),
        text => toml::from_str(&text.with_context(context)?).with_context(context),
    }
}

fn configured_value(settings: &[SettingEntry], name: &str) -> Option<String> {
    let setting = settings.iter().find(|setting| setting.name == name && setting.origin.is_some())?;
    setting.value.clone()
}
