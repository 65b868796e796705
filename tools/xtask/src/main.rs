//! Development tasks, run as `cargo xtask COMMAND` and usually through the Makefile.

mod budgets;
mod parts;
mod tidy;
mod vendored;

use std::process::ExitCode;

use clap::Parser;

/// Run development tasks for this repository.
#[derive(Parser)]
#[command(name = "cargo xtask", bin_name = "cargo xtask")]
enum Command {
    /// Check the project's style rules.
    #[command(after_help = tidy::help())]
    Tidy,
    /// Check the size of the release builds and kvcli's startup time.
    Budgets(budgets::Options),
    /// Write the bill of materials and the licences of the release builds.
    Parts(parts::Options),
}

fn main() -> ExitCode {
    let result = match Command::parse() {
        Command::Tidy => tidy::run(),
        Command::Budgets(options) => budgets::run(&options),
        Command::Parts(options) => parts::run(&options),
    };
    result.unwrap_or_else(|error| {
        anstream::eprintln!("error: {error:#}");
        ExitCode::FAILURE
    })
}
