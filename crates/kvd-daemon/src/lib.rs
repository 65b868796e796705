//! The commands of the `kvd` binary. This module dispatches them, and maps their results to exit codes.

mod advice;
mod cert;
mod cluster;
mod config_command;
mod config_source;
mod daemon;
mod flags;
mod inspect;
mod logging;
mod notify;
mod progress;
mod redis_flags;
mod reload;
mod rewind;
mod serve;
mod service_group;
mod settings_advice;
mod tokens;
mod tuning;
mod unused;

use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, anyhow};
use clap::CommandFactory;

use daemon::ServerSelector;
use flags::{ClusterCommand, Command, ConfigCommand, Flags, SelectorArgs};
use kvd_config::{CommandLine, ConfigError, DataDir, Loaded};
use kvd_files::{expand, write_manual};
use unused::{Tool, unused_in_memory};

/// The exit status for an invalid configuration. clap uses the same status for usage errors.
const EXIT_CONFIG: u8 = 2;

/// Runs the command that the process's arguments name.
pub fn main() -> ExitCode {
    kvd_files::use_builtin_name_services();

    let outcome = run(advice::flags().command);
    outcome.unwrap_or_else(|error| {
        if is_broken_pipe(&error) {
            return ExitCode::SUCCESS;
        }
        report(&error);
        if error.is::<ConfigError>() { ExitCode::from(EXIT_CONFIG) } else { ExitCode::FAILURE }
    })
}

fn run(command: Command) -> anyhow::Result<ExitCode> {
    match command {
        Command::Serve { args, daemon } => serve::serve(&args, daemon),
        Command::Start(args) => daemon::start(&load_for_server(&args)?),

        Command::Stop { which, ending } => {
            let (loaded, selector) = select(&which, load_to_find)?;
            daemon::stop(&loaded.config, &selector, &ending)
        }
        Command::Restart { which, ending } => {
            let (loaded, selector) = select(&which, load_strictly)?;
            daemon::restart(&which.own_settings(&loaded), &selector, &ending)
        }
        Command::Reload { pid, which } => {
            let (loaded, selector) = select(&which, load_strictly)?;
            daemon::reload(&which.own_settings(&loaded), &selector, pid)
        }
        Command::Status(which) => {
            let (loaded, selector) = select(&which, load_to_find)?;
            daemon::status(&loaded.config, &selector)
        }

        Command::Config { command } => match command {
            ConfigCommand::Check { args, restart } => {
                let loaded = load_for_server(&args)?;
                match restart.instance() {
                    Some(instance) if restart.continuity => {
                        let is_file_named = args.command_line().file.is_some();
                        for warning in daemon::check_continuity(&loaded, is_file_named, &instance)? {
                            print_line(&warning)?;
                        }
                    }
                    Some(instance) => daemon::preflight(&loaded.config, &instance)?,
                    None => config_command::check(&loaded)?,
                }
                Ok(ExitCode::SUCCESS)
            }
            ConfigCommand::Show { args, origin } => config_command::show(&load_for_server(&args)?, origin),
            ConfigCommand::Init { file } => config_command::init(&expand(&file)?),
        },
        Command::Token { command } => {
            let (loaded, selector) = select(command.which(), load_strictly)?;
            tokens::token(&loaded, &selector, &command)
        }
        Command::Cert { command } => cert::cert(&command),

        Command::Cluster { command } => match command {
            ClusterCommand::Init { address, args } => {
                cluster::init(&load_for_tool(Tool::Init, args.command_line())?, &address)
            }
            ClusterCommand::Secret { files } => cluster::create_secrets(&files),
            ClusterCommand::Drain { delay, args } => {
                cluster::drain(&load_for_tool(Tool::Drain, args.command_line())?.config, delay)
            }
            ClusterCommand::Shrink(args) => cluster::shrink(&load_for_tool(Tool::Shrink, args.command_line())?.config),
            ClusterCommand::Recover { dir, address, args } => {
                cluster::recover(&load_for_tool(Tool::Recover, args.command_line())?, &expand(&dir)?, &address)
            }
            ClusterCommand::Try { stop: false, partitions, reads } => {
                cluster::start_demo(partitions.partitions, reads.as_deref())
            }
            ClusterCommand::Try { stop: true, partitions, .. } => cluster::stop_demo(partitions.partitions),
        },

        Command::Check(dir) => inspect::check(&data_dir(&dir.path())?),
        Command::Dump(dir) => inspect::dump(&data_dir(&dir.path())?),
        Command::Salvage { dir, to } => inspect::salvage(&data_dir(&dir)?, &expand(&to)?),
        Command::Rewind { args, config } => {
            rewind::run(&load_for_tool(Tool::Rewind, config.command_line())?.config.data_dir, &args)
        }

        Command::Completions { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut Flags::command(), "kvd", &mut script);
            std::io::stdout().lock().write_all(&script).context("cannot write to standard output")?;
            Ok(ExitCode::SUCCESS)
        }
        Command::Man { dir } => {
            let dir = expand(&dir)?;
            let written = write_manual(Flags::command(), &dir);
            written.with_context(|| format!("cannot write manual pages to {}", dir.display()))?;
            Ok(ExitCode::SUCCESS)
        }
        Command::Version => {
            print_line(concat!("kvd ", env!("CARGO_PKG_VERSION")))?;
            Ok(ExitCode::SUCCESS)
        }
    }
}

/// Loads the configuration of a server that is about to be started or checked.
fn load_for_server(args: &flags::ServeArgs) -> Result<Loaded, ConfigError> {
    let mut loaded = kvd_config::load(&args.command_line())?;
    let unused = unused_in_memory(&loaded);
    loaded.config.warnings.extend(unused);
    Ok(loaded)
}

/// Loads a server's configuration for a command that starts no server, and reports the flags that it does not use.
fn load_for_tool(tool: Tool, line: CommandLine<'_>) -> Result<Loaded, ConfigError> {
    // `init` and `recover` prepare a server, so they reject the listen addresses that its start would reject.
    let skips_listen_checks = !matches!(tool, Tool::Init | Tool::Recover);
    let loaded = kvd_config::load(&CommandLine { skips_listen_checks, ..line })?;
    print_warnings(tool.unused_flags(&loaded));
    Ok(loaded)
}

/// Loads the configuration with `load`, returns it with the server selection, and reports the options that `--listen`
/// overrules.
fn select(
    args: &SelectorArgs,
    load: impl FnOnce(&CommandLine<'_>, &ServerSelector) -> Result<Loaded, ConfigError>,
) -> anyhow::Result<(Loaded, ServerSelector)> {
    let selector = args.which()?;
    let loaded = load(&args.command_line(), &selector)?;

    let is_dir_set = loaded.layers.settings().any(|(name, _)| name == "storage.dir");
    print_warnings(selector.overruled(&loaded.config, is_dir_set)?);
    Ok((loaded, selector))
}

/// Loads the configuration for a command that depends on it being valid.
fn load_strictly(line: &CommandLine<'_>, _: &ServerSelector) -> Result<Loaded, ConfigError> {
    kvd_config::load(line)
}

/// Resolves a data directory argument, and prints a warning if the result is surprising.
fn data_dir(written: &Path) -> anyhow::Result<PathBuf> {
    let DataDir { path, warning } = kvd_config::data_dir(Path::new(""), written)?;
    if let Some(warning) = warning {
        report(&anyhow!(warning));
    }
    Ok(path)
}

/// Loads the configuration for a command that only needs to find a server. If `--data-dir` or `--listen` is given, an
/// invalid file is ignored, so that the server can still be stopped.
fn load_to_find(line: &CommandLine<'_>, which: &ServerSelector) -> Result<Loaded, ConfigError> {
    let error = match kvd_config::load(line) {
        Ok(loaded) => return Ok(loaded),
        Err(error) => error,
    };

    let named_by = match which {
        ServerSelector { is_dir_named: true, .. } => "--data-dir",
        ServerSelector { listen, .. } if !listen.is_empty() => "--listen",
        _ => {
            let advice = "use --listen or --data-dir to find the server without the configuration file";
            return Err(ConfigError::new(format!("{error}; {advice}")));
        }
    };

    let flags = line.flags.clone();
    let dir = line.dir.clone();
    let loaded = kvd_config::load(&CommandLine { file: Some(Path::new("/dev/null")), flags, dir, ..*line })?;
    report(&anyhow!("{error}; ignoring the file and using {named_by}"));
    Ok(loaded)
}

/// Returns whether the error means that the reader closed our output early, as `head` does.
fn is_broken_pipe(error: &anyhow::Error) -> bool {
    error.downcast_ref::<std::io::Error>().is_some_and(|error| error.kind() == std::io::ErrorKind::BrokenPipe)
}

/// Returns whether `path` is a directory. Unlike [`Path::is_dir`], it fails if the path cannot be accessed.
fn is_directory(path: &Path) -> anyhow::Result<bool> {
    let exists = path.try_exists().with_context(|| format!("cannot access {}", path.display()))?;
    Ok(exists && path.is_dir())
}

/// Prints a line to standard output.
fn print_line(line: &str) -> anyhow::Result<()> {
    writeln!(std::io::stdout().lock(), "{line}").context("cannot write to standard output")
}

/// Prints an error to standard error.
fn report(error: &anyhow::Error) {
    note(&format!("kvd: {error:#}"));
}

/// Prints a human-readable message to standard error.
#[expect(clippy::print_stderr, reason = "the only place that prints messages outside the log")]
fn note(text: &str) {
    eprintln!("{text}");
}

/// Prints each warning to standard error.
fn print_warnings(warnings: impl IntoIterator<Item = String>) {
    for warning in warnings {
        note(&format!("warning: {warning}"));
    }
}

/// Parses the value of a flag that is a duration, and warns if its unit is easily misread.
fn duration(text: &str) -> Result<Duration, &'static str> {
    print_warnings(kvd_config::months_warning(text));
    humantime::parse_duration(text).map_err(|_| "expected a duration with a unit, such as 30s or 2m")
}
