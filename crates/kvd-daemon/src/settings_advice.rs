//! Explains where new settings belong in a configuration file. TOML rejects a table that is defined twice, so the advice
//! depends on what the file already contains.

use std::path::{Path, PathBuf};
use std::{env, fs};

use rustix::process::geteuid;
use toml::{Table, Value};

/// Returns the file that a server reads if it is started here without `--config`. The file may not exist yet.
pub(crate) fn default_config_file() -> PathBuf {
    let candidates = env::var_os("KVD_CONFIG").map_or_else(kvd_config::config_candidates, |file| vec![file.into()]);
    candidates.into_iter().find(|file| file.is_file()).unwrap_or_else(|| new_config_file().into())
}

/// Returns the file that a user who has no configuration file should create.
pub(crate) fn new_config_file() -> &'static Path {
    Path::new(if geteuid().is_root() { "/etc/kvd/kvd.toml" } else { "kvd.toml" })
}

/// Returns an instruction, followed by the lines that set each key of `table` to a path.
pub(crate) fn how_to_set(file: &Path, table: &str, paths: &[(&str, &Path)]) -> String {
    // A file that is missing or unreadable gets the advice for an empty file.
    let text = fs::read_to_string(file).unwrap_or_default();
    let document = text.parse::<Table>().unwrap_or_default();
    let existing = document.get(table);
    let header = format!("[{table}]");
    let has_header = text.lines().any(|line| line.trim_start_matches(['\u{feff}', ' ', '\t']).starts_with(&header));

    let place = match existing {
        _ if has_header => format!("below its line {header}"),
        Some(_) => format!("beside its other {table} settings, and in their notation"),
        None => "at its end".to_owned(),
    };
    let is_set = existing.is_some_and(|settings| paths.iter().any(|(key, _)| settings.get(key).is_some()));
    let replacement = if is_set { ", in place of the current values" } else { "" };
    let mut lines = vec![format!("add these lines to {}, {place}{replacement}:", file.display())];

    if !has_header && existing.is_none() {
        lines.push(header);
    }
    let prefix = if !has_header && existing.is_some() { format!("{table}.") } else { String::new() };
    for (key, path) in paths {
        lines.push(format!("{prefix}{key} = {}", Value::from(path.display().to_string())));
    }
    lines.join("\n")
}
