//! Records the flags, working directory and environment of a background server, so that `kvd restart` can start it the
//! same way.

use std::env;
use std::ffi::{OsStr, OsString};
use std::path::Path;
use std::process::Command;

use anyhow::{Context, bail};
use serde::{Deserialize, Serialize};

use kvd_config::ConfigError;

use super::Instance;
use super::sources::is_setting_variable;
use crate::is_directory;

/// The environment variables, other than kvd's own, that affect default paths.
const PATH_VARIABLES: [&str; 4] = ["HOME", "XDG_CONFIG_HOME", "XDG_RUNTIME_DIR", "XDG_STATE_HOME"];

/// The command-line flags, working directory and environment variables with which a server was started.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Launch {
    /// Flags of `kvd serve`.
    args: Vec<OsString>,
    /// The working directory, against which relative paths are resolved.
    dir: OsString,
    variables: Vec<(OsString, OsString)>,
}

impl Launch {
    /// Captures the launch parameters of this process, ignoring the first `skipped` arguments.
    pub(crate) fn of_this_process(skipped: usize) -> anyhow::Result<Launch> {
        Ok(Launch {
            args: env::args_os().skip(skipped).collect(),
            dir: env::current_dir().context("cannot determine the current directory")?.into(),
            variables: env::vars_os().filter(|(name, _)| affects_config(name)).collect(),
        })
    }

    /// Builds a `kvd` command with the recorded flags, environment and working directory.
    pub(super) fn command(&self, command: [&str; 2]) -> anyhow::Result<Command> {
        let mut process = Command::new(env::current_exe().context("cannot find the kvd executable")?);
        for (name, _) in env::vars_os().filter(|(name, _)| affects_config(name)) {
            process.env_remove(name);
        }
        process
            .envs(self.variables.iter().map(|(name, value)| (name, value)))
            .current_dir(&self.dir)
            .args(command)
            .args(&self.args);
        Ok(process)
    }

    /// Fails if the working directory is gone. Another directory cannot replace it, because it can have another kvd.toml.
    pub(super) fn check_dir(&self, instance: &Instance) -> anyhow::Result<()> {
        let dir = Path::new(&self.dir);
        if !is_directory(dir)? {
            bail!(
                "kvd was started in the directory {}, which no longer exists; nothing was done. Restore the directory with \
                 any configuration files that it had, and try again. Or run `kvd stop {flags}`, then `kvd start {flags}` \
                 with the server's other flags",
                dir.display(),
                flags = instance.flags()
            );
        }
        Ok(())
    }

    /// Returns these parameters with `file` as the configuration file.
    pub(crate) fn with_config(mut self, file: &Path) -> Launch {
        if let Some(index) = self.args.iter().position(|arg| arg == "--config") {
            self.args.drain(index..=index + 1);
        }
        self.args.retain(|arg| !arg.as_encoded_bytes().starts_with(b"--config="));
        self.args.extend(["--config".into(), file.into()]);
        self
    }

    /// Runs `kvd config check` with these parameters, and returns its error if the configuration is invalid.
    pub(super) fn check(&self) -> anyhow::Result<()> {
        output(&mut self.command(["config", "check"])?)?.map_err(ConfigError::new)?;
        Ok(())
    }

    /// Fails if a server with these parameters would lose the store or the tokens of `instance`. Returns any warnings.
    pub(super) fn check_continuity(&self, instance: &Instance) -> anyhow::Result<Vec<String>> {
        let warnings = output(self.check_replacing(instance)?.arg("--continuity"))?.map_err(ConfigError::new)?;
        Ok(warnings.lines().map(str::to_owned).collect())
    }

    /// Fails if a server with these parameters could not start in place of `instance`.
    pub(super) fn preflight(&self, instance: &Instance) -> anyhow::Result<()> {
        output(&mut self.check_replacing(instance)?)?.map_err(anyhow::Error::msg)?;
        Ok(())
    }

    fn check_replacing(&self, instance: &Instance) -> anyhow::Result<Command> {
        let mut command = self.command(["config", "check"])?;
        command.arg("--replacing-dir").arg(std::path::absolute(instance.dir())?);
        command.arg(format!("--replacing-instance={}", instance.number()));
        Ok(command)
    }
}

/// Runs a `kvd` command, and returns its standard output, or its error message if it fails.
fn output(command: &mut Command) -> anyhow::Result<Result<String, String>> {
    let output = command.output().context("cannot run the kvd executable")?;
    if output.status.success() {
        return Ok(Ok(String::from_utf8_lossy(&output.stdout).into_owned()));
    }

    let error = String::from_utf8_lossy(&output.stderr);
    Ok(Err(error.trim_end().trim_start_matches("kvd: ").to_owned()))
}

/// Returns whether an environment variable affects the configuration.
fn affects_config(name: &OsStr) -> bool {
    let name = name.to_string_lossy();
    name == "KVD_CONFIG" || is_setting_variable(&name) || PATH_VARIABLES.contains(&&*name)
}
