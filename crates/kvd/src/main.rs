//! `kvd`, the server's binary: from the command that was typed to the part that carries it out, and from its outcome to
//! the exit status. Everything else is in the modules.

// The future of work that has other work done is nested deeper than the compiler expects.
#![recursion_limit = "256"]

mod advice;
mod cert;
mod cluster;
mod config;
mod config_command;
mod daemon;
mod damage;
mod flags;
mod inspect;
mod logging;
mod notify;
mod progress;
mod reload;
mod serve;
mod server;
mod service_group;
mod socket_path;
mod tokens;
mod tuning;

use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, anyhow};
use clap::CommandFactory;

use config::{CommandLine, Config, ConfigError, DataDir};
use daemon::Which;
use flags::{ClusterCommand, Command, ConfigCommand, Flags};
use kvd_files::{expand, write_manual};

#[global_allocator]
static ALLOCATOR: kvd_alloc::Mimalloc = kvd_alloc::Mimalloc;

/// Wrong usage, as clap has it, or a wrong configuration.
const EXIT_CONFIG: u8 = 2;

fn main() -> ExitCode {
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
        Command::Start(args) => daemon::start(&config::load(&args.command_line())?),
        Command::Stop { which, ending } => {
            let meant = which.which()?;
            daemon::stop(&load_to_find(&which.command_line(), &meant)?, &meant, &ending)
        }
        Command::Restart { which, ending } => {
            daemon::restart(&config::load(&which.command_line())?.config, &which.which()?, &ending)
        }
        Command::Reload { pid, which } => {
            daemon::reload(&config::load(&which.command_line())?.config, &which.which()?, pid)
        }
        Command::Status(which) => {
            let meant = which.which()?;
            daemon::status(&load_to_find(&which.command_line(), &meant)?, &meant)
        }
        Command::Config { command } => match command {
            ConfigCommand::Check(args) => config_command::check(&config::load(&args.command_line())?),
            ConfigCommand::Show { args, origin } => config_command::show(&config::load(&args.command_line())?, origin),
            ConfigCommand::Init { file } => config_command::init(&expand(&file)?),
        },
        Command::Token { command } => {
            let which = command.which();
            tokens::token(&config::load(&which.command_line())?, &which.which()?, &command)
        }
        Command::Cert { command } => cert::cert(&command),
        Command::Cluster { command } => match command {
            ClusterCommand::Init { address, partitions, args } => {
                cluster::init(&config::load(&args.command_line())?.config, &address, partitions.partitions)
            }
            ClusterCommand::Recover { dir, address, args } => {
                cluster::recover(&config::load(&args.command_line())?.config, &expand(&dir)?, &address)
            }
            ClusterCommand::Try { stop: false, partitions } => cluster::begin(partitions.partitions),
            ClusterCommand::Try { stop: true, .. } => cluster::end(),
        },
        Command::Check(dir) => inspect::check(&data_dir(&dir.path())?),
        Command::Dump(dir) => inspect::dump(&data_dir(&dir.path())?),
        Command::Salvage { dir, to } => inspect::salvage(&data_dir(&dir)?, &expand(&to)?),
        Command::Completions { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut Flags::command(), "kvd", &mut script);
            std::io::stdout().lock().write_all(&script).context("can't write to standard output")?;
            Ok(ExitCode::SUCCESS)
        }
        Command::Man { dir } => {
            let dir = expand(&dir)?;
            let written = write_manual(Flags::command(), &dir);
            written.with_context(|| format!("can't write manual pages to {}", dir.display()))?;
            Ok(ExitCode::SUCCESS)
        }
        Command::Version => {
            say(concat!("kvd ", env!("CARGO_PKG_VERSION")))?;
            Ok(ExitCode::SUCCESS)
        }
    }
}

/// The data directory that is meant by a path, with a word on it if it is not the obvious one.
fn data_dir(written: &Path) -> anyhow::Result<PathBuf> {
    let DataDir { path, warning } = config::data_dir(Path::new(""), written)?;
    if let Some(warning) = warning {
        report(&anyhow!(warning));
    }
    Ok(path)
}

/// The configuration of a command that looks for a running server: where its directory or address is named, a mistake in the file
/// is no reason to leave it running.
fn load_to_find(line: &CommandLine<'_>, which: &Which) -> Result<Config, ConfigError> {
    let error = match config::load(line) {
        Ok(loaded) => return Ok(loaded.config),
        Err(error) => error,
    };
    let named_by = match which {
        Which { is_dir_named: true, .. } => "--data-dir",
        Which { listen, .. } if !listen.is_empty() => "--listen",
        _ => {
            let advice = "--listen or --data-dir finds the server without the configuration file";
            return Err(ConfigError::new(format!("{error}; {advice}")));
        }
    };
    let (flags, dir) = (line.flags.clone(), line.dir.clone());
    let loaded = config::load(&CommandLine { file: Some(Path::new("/dev/null")), flags, dir, ..*line })?;
    report(&anyhow!("{error}; going by {named_by}"));
    Ok(loaded.config)
}

/// Whether who reads our output has seen enough of it, as `head` does.
fn is_broken_pipe(error: &anyhow::Error) -> bool {
    error.downcast_ref::<std::io::Error>().is_some_and(|error| error.kind() == std::io::ErrorKind::BrokenPipe)
}

/// One line to standard output.
fn say(line: &str) -> anyhow::Result<()> {
    writeln!(std::io::stdout().lock(), "{line}").context("can't write to standard output")
}

/// An error to standard error.
fn report(error: &anyhow::Error) {
    note(&format!("kvd: {error:#}"));
}

/// What is for people alone, to standard error; where that is closed, the exit status has to do.
#[expect(clippy::print_stderr, reason = "the one place for messages that belong to no log")]
fn note(text: &str) {
    eprintln!("{text}");
}
