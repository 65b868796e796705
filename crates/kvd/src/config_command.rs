//! `kvd config`: shows what the configuration comes to, and writes a first one. What a configuration is, `config` knows.

use std::fs::{self, Permissions};
use std::io::{ErrorKind, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::ExitCode;

use anyhow::{Context, bail};
use kvd_files::{Draft, make_dir};
use rustix::process::geteuid;

use crate::config::{AvailableMemory, ConfigError, EXAMPLE, Loaded, known_keys};
use crate::{say, server};

/// Prints what was set, and by whom.
pub(crate) fn check(loaded: &Loaded) -> anyhow::Result<ExitCode> {
    match &loaded.file {
        Some(file) => say(&format!("configuration file {}", file.display()))?,
        None => say("no configuration file")?,
    }
    for (name, setting) in loaded.layers.settings() {
        say(&format!("{name} = {}  ({})", setting.value, setting.origin))?;
    }
    for warning in loaded.config.data_dir_warning.iter().chain(&loaded.config.warnings) {
        say(warning)?;
    }
    // Other limits may apply to the server if it runs in another cgroup, as a service does.
    if let Some(max) = loaded.config.memory.max {
        let available = AvailableMemory::detect();
        say(&available.warning(Some(max)).unwrap_or_else(|| format!("memory.max is {max} bytes, and {available}")))?;
    }
    server::check_files(&loaded.config).map_err(|error| ConfigError::new(format!("{error:#}")))?;
    for warning in server::certificate_warnings(&loaded.config) {
        crate::note(&format!("warning: {warning}"));
    }
    say("ok")?;
    Ok(ExitCode::SUCCESS)
}

/// Prints every setting in effect, as a file that would set the same.
pub(crate) fn show(loaded: &Loaded, with_origin: bool) -> anyhow::Result<ExitCode> {
    for name in known_keys() {
        let Some(value) = loaded.value(&name) else {
            say(&format!("# {name} is not set"))?;
            continue;
        };
        let origin = if with_origin { format!("  # {}", loaded.layers.origin(&name)) } else { String::new() };
        say(&format!("{name} = {value}{origin}"))?;
    }
    for warning in &loaded.config.warnings {
        say(&format!("# {warning}"))?;
    }
    Ok(ExitCode::SUCCESS)
}

/// Writes a file with every setting, its meaning and its default; `-` is standard output. Never over one that exists.
pub(crate) fn init(path: &Path) -> anyhow::Result<ExitCode> {
    if path.as_os_str() == "-" {
        say(EXAMPLE.trim_end())?;
        return Ok(ExitCode::SUCCESS);
    }
    let shown = path.display();
    let missing = path.ancestors().skip(1).take_while(|dir| !dir.as_os_str().is_empty() && !dir.exists());
    let made: Vec<_> = missing.collect();
    if let Some(dir) = path.parent() {
        make_dir(dir, 0o777).with_context(|| format!("can't make the directory {}", dir.display()))?;
    }
    let written = Draft::new(path).and_then(|mut draft| {
        draft.write_all(EXAMPLE.as_bytes())?;
        draft.keep_existing()
    });
    match written {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => {
            bail!("{shown} exists and was left as it is; name another file, or `-` to see what would be written")
        }
        written => written.with_context(|| format!("can't write {shown}"))?,
    }
    if geteuid().is_root() {
        // The service has a user of its own, who is to read this whatever the umask is. There are no secrets in it.
        let opened = made.iter().map(|dir| (*dir, 0o755)).chain([(path, 0o644)]);
        for (path, mode) in opened {
            let opened = fs::set_permissions(path, Permissions::from_mode(mode));
            opened.with_context(|| format!("can't let others read {}", path.display()))?;
        }
    }
    say(&format!(
        "{shown} has every setting with its default; `kvd config check --config {shown}` tries what you change"
    ))?;
    Ok(ExitCode::SUCCESS)
}
