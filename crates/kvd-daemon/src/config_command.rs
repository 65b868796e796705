//! `kvd config`: checks or shows the effective configuration, or writes a default configuration file.

use std::fs::{self, Permissions};
use std::io::{ErrorKind, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::ExitCode;

use anyhow::{Context, bail};
use kvd_config::{AvailableMemory, ConfigError, EXAMPLE, Loaded, known_keys};
use kvd_files::{AtomicFile, make_dir, quoted};
use rustix::process::geteuid;

use crate::{print_line, print_warnings};

/// Prints the explicit settings with their origins and any warnings, then checks the files that they refer to.
pub(crate) fn check(loaded: &Loaded) -> anyhow::Result<()> {
    match &loaded.file {
        Some(file) => print_line(&format!("configuration file {}", file.display()))?,
        None => print_line("no configuration file")?,
    }
    for (name, setting) in loaded.layers.settings() {
        print_line(&format!("{name} = {}  ({})", setting.value, setting.origin))?;
    }
    for warning in loaded.config.data_dir_warning.iter().chain(&loaded.config.warnings) {
        print_line(warning)?;
    }

    // This check uses the memory available to this process. The server's limit may differ if it runs in another cgroup,
    // such as that of a systemd service.
    if let Some(max) = loaded.config.memory.max {
        let available = AvailableMemory::detect();
        print_line(
            &available
                .warning(Some(max), kvd_store::expects_cluster(&loaded.config))
                .unwrap_or_else(|| format!("memory.max is {max} bytes, and {available}")),
        )?;
    }

    kvd_server::check_files(&loaded.config)
        .and_then(|()| kvd_server::check_backup_location(&loaded.config))
        .map_err(|error| ConfigError::new(format!("{error:#}")))?;
    if !loaded.config.cluster.nodes.is_empty() {
        kvd_store::cluster_links(&loaded.config).map_err(|error| ConfigError::new(format!("{error:#}")))?;
    }
    print_warnings(kvd_server::certificate_warnings(&loaded.config));

    print_line("ok")
}

/// Prints all effective settings as a valid configuration file.
pub(crate) fn show(loaded: &Loaded, with_origin: bool) -> anyhow::Result<ExitCode> {
    for name in known_keys() {
        let Some(value) = loaded.value(&name) else {
            print_line(&format!("# {name} is not set"))?;
            continue;
        };
        let origin = if with_origin { format!("  # {}", loaded.layers.origin(&name)) } else { String::new() };
        print_line(&format!("{name} = {value}{origin}"))?;
    }

    for warning in &loaded.config.warnings {
        print_line(&format!("# {warning}"))?;
    }
    Ok(ExitCode::SUCCESS)
}

/// Writes the documented default configuration to `path`, or to standard output for `-`. Never overwrites a file.
pub(crate) fn init(path: &Path) -> anyhow::Result<ExitCode> {
    if path.as_os_str() == "-" {
        print_line(EXAMPLE.trim_end())?;
        return Ok(ExitCode::SUCCESS);
    }

    let shown = path.display();
    let missing = path.ancestors().skip(1).take_while(|dir| !dir.as_os_str().is_empty() && !dir.exists());
    let created_dirs: Vec<_> = missing.collect();
    if let Some(dir) = path.parent() {
        make_dir(dir, 0o777).with_context(|| format!("cannot create directory {}", dir.display()))?;
    }

    let written = AtomicFile::new(path).and_then(|mut draft| {
        draft.write_all(EXAMPLE.as_bytes())?;
        draft.keep_existing()
    });
    match written {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => {
            bail!(
                "{shown} already exists and was not changed; specify another file, or `-` to print the default \
                 configuration"
            )
        }
        written => written.with_context(|| format!("cannot write {shown}"))?,
    }

    if geteuid().is_root() {
        // The service user must be able to read the file regardless of root's umask. It contains no secrets.
        let opened = created_dirs.iter().map(|dir| (*dir, 0o755)).chain([(path, 0o644)]);
        for (path, mode) in opened {
            let opened = fs::set_permissions(path, Permissions::from_mode(mode));
            opened.with_context(|| format!("cannot make {} world-readable", path.display()))?;
        }
    }

    print_line(&format!(
        "wrote the default configuration to {shown}; after editing it, run `kvd config check --config {}`",
        quoted(path)
    ))?;
    Ok(ExitCode::SUCCESS)
}
