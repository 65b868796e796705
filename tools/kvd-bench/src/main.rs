//! `kvd-bench` compares kvd's engine with other concurrent maps and caches, and generates load for servers. The scripts
//! in `bench/` start those servers.
//!
//! A *side* is an implementation under test. Each *round* measures every side once, and one such measurement is a
//! *turn*.

mod allocator;
mod args;
mod keys;
mod load;
mod machine;
mod measure;
mod report;
mod results;
mod rounds;
mod scenarios;
mod sides;

use std::process::ExitCode;

use clap::Parser;

use args::{Arguments, Command};

fn main() -> ExitCode {
    let result = match Arguments::parse().command {
        Command::Engine(options) => scenarios::engine(&options),
        Command::Eviction(options) => scenarios::eviction(&options),
        Command::Maps(options) => scenarios::maps(&options),
        Command::Journal(options) => scenarios::journal(&options),
        Command::Load(options) => scenarios::load(&options),
        Command::Floor(options) => scenarios::floor(&options),
        Command::Report(paths) => report::write(&paths),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            anstream::eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}
