//! Checks that a restart keeps a server's store and safeguards. `kvd restart` runs this check in a child process, which has the
//! flags, the environment and the working directory of the new server. It also runs for a killed or stopped server,
//! and with `--force`.

use std::path::Path;

use anyhow::Context;
use kvd_config::{ConfigError, Loaded};
use kvd_files::quoted;
use kvd_store::has_data;

use super::ready::IN_MEMORY;
use super::sources::is_same_file;
use super::{Instance, Ready, Safeguards, Sources, check_safeguards};

/// Fails if a server with this configuration would lose the directory or the safeguards of `instance` by accident.
/// Returns warnings about the changes that were made on purpose, by an edit of the server's own file.
pub(crate) fn check_continuity(
    loaded: &Loaded,
    is_file_named: bool,
    instance: &Instance,
) -> anyhow::Result<Vec<String>> {
    let config = &loaded.config;
    let ready = Ready::latest(instance)?.context("the server is no longer ready")?;
    let sources = ready.sources.as_ref();

    let is_read = |old: &Path| config.file.as_deref().is_some_and(|new| is_same_file(old, new));
    let is_other_file = sources.and_then(Sources::recorded_file).is_some_and(|old| !is_read(old));
    let lost_file = sources.and_then(Sources::lost_file).filter(|_| !is_file_named);

    let refuse = |consequence: &str, setting: &str| {
        let remedy = match (lost_file, &config.file) {
            (Some(file), _) => {
                format!(
                    "{} no longer exists: restore it, or name a file that sets {setting} with --config",
                    file.display()
                )
            }
            (None, Some(file)) => format!("Set {setting} in {}", file.display()),
            (None, None) => format!("Name a file that sets {setting} with --config"),
        };
        let flags = instance.flags();
        ConfigError::new(format!(
            "{consequence}. {remedy}. To make this change on purpose, run `kvd stop {flags}`, then `kvd start`"
        ))
    };
    let mut warnings = Vec::new();

    if !is_same_file(&config.data_dir, instance.dir()) {
        let old = quoted(instance.dir());
        let consequence =
            format!("the new server would use the data directory {} instead of {old}", quoted(&config.data_dir));
        let is_dir_set = loaded.layers.settings().any(|(name, _)| name == "storage.dir");
        let loses_data = ready.policy != IN_MEMORY && config.durability.is_some() && !has_data(&config.data_dir);
        if is_other_file || loses_data && !is_dir_set {
            return Err(refuse(&consequence, &format!("storage.dir to {old}")).into());
        }
        warnings.push(format!(
            "the data directory changes from {old} to {}, and no data is moved",
            quoted(&config.data_dir)
        ));
    }

    if let Some(old) =
        sources.and_then(Sources::recorded_tokens_file).filter(|old| Some(*old) != config.tokens.as_deref())
    {
        let old = quoted(old);
        if config.is_auth_disabled {
            warnings.push(format!("security.tokens is \"none\", so the server stops requiring the tokens in {old}"));
        } else if lost_file.is_some() && config.tokens.is_some() {
            let consequence = format!("the new server would not require the tokens in {old}");
            return Err(refuse(&consequence, &format!("security.tokens to {old}")).into());
        }
    }

    // The first check also covers an in-memory server, and the second a change of the data directory.
    Safeguards::of_server(&ready).check_start(loaded).map_err(|error| {
        let cause = lost_file.map_or_default(|file| format!("{} no longer exists. ", file.display()));
        ConfigError::new(format!("{error}\n{cause}To add flags, stop the server if it is running, and use `kvd start`"))
    })?;
    check_safeguards(loaded)?;

    warnings
        .extend(lost_file.map(|file| format!("{} no longer exists, so its settings no longer apply", file.display())));
    Ok(warnings)
}
