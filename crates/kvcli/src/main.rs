//! kvcli, the command-line client for kvd.
//!
//! `flags` and `words` define the command line, and `syntax` and `input` parse keys and values. `address`, `profile`
//! and `credentials` select the server and the token, and `endpoint` builds clients for them. `run` executes a command or
//! the interactive shell, `render` formats results, and `exit` defines the exit codes.

mod address;
mod credentials;
mod dotenv;
mod endpoint;
mod escape;
mod exit;
mod flags;
mod input;
mod profile;
mod render;
mod run;
mod spreadsheet;
mod syntax;
mod urls;
mod words;

use std::process::ExitCode;

use input::Files;
use run::options::{self, Inherited};
use run::{Connection, run};

fn main() -> ExitCode {
    if let Some(exit) = run::job::guard::run_if_requested() {
        return exit;
    }

    kvd_files::use_builtin_name_services();

    let mut cli = flags::Cli::parse_args();
    let mut output = render::Output::new(&cli.global);
    let global = cli.global.clone();
    let checked = options::check(&mut cli, &global, Inherited::Environment, &mut output);
    let connect = || Connection::find(&global);
    match checked.and_then(|()| run(&cli, &mut output, &mut Files::default(), &connect)) {
        Ok(exit) => exit.into(),
        Err(failure) => {
            output.print_error(&failure);
            failure.exit.into()
        }
    }
}
