//! The repository's own programs: `cargo xtask COMMAND`. What a library or cargo itself already does is not here;
//! the Makefile names the commands that people type.

mod budgets;
mod mistakes;
mod packages;
mod parts;
mod test_clients;
mod tidy;

use std::process::ExitCode;

use clap::Parser;

/// The repository's own programs.
#[derive(Parser)]
#[command(name = "cargo xtask", bin_name = "cargo xtask")]
enum Command {
    /// Check the style rules that a program can check.
    #[command(after_help = tidy::help())]
    Tidy,
    /// Check the sizes of the release builds, and how fast kvcli starts.
    Budgets(budgets::Options),
    /// Write the bill of materials and the licences of the release builds.
    Parts(parts::Options),
    /// Run a model checker on the engine, with the mistakes in it that its tests must find.
    Mistakes(mistakes::Options),
    /// Run clients of Redis against kvd: redis-cli, redis-py, redis-benchmark.
    TestClients(test_clients::Options),
}

fn main() -> ExitCode {
    let result = match Command::parse() {
        Command::Tidy => tidy::run(),
        Command::Budgets(options) => budgets::run(&options),
        Command::Parts(options) => parts::run(&options),
        Command::Mistakes(options) => mistakes::run(&options),
        Command::TestClients(options) => test_clients::run(&options),
    };
    result.unwrap_or_else(|error| {
        anstream::eprintln!("error: {error:#}");
        ExitCode::FAILURE
    })
}
