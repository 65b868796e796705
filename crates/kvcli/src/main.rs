//! kvcli, the command line client of kvd.
//!
//! `flags` and `words` are what can be typed, `syntax` and `input` what it means, `address`, `profile` and
//! `credentials` where the server is and who asks,
//! `run` what is done, `shell` how one after the other is, `render` how results look, `exit` how it ends.

mod address;
mod credentials;
mod dotenv;
mod escape;
mod exit;
mod flags;
mod input;
mod profile;
mod render;
mod run;
mod shell;
mod syntax;
mod urls;
mod words;

use std::process::ExitCode;

use input::Files;
use run::{Connection, run};

fn main() -> ExitCode {
    let cli = flags::Cli::of_program();
    let mut output = render::Output::new(&cli.global);
    match run(&cli, &mut output, &mut Files::default(), &|| Connection::find(&cli.global)) {
        Ok(exit) => exit.into(),
        Err(failure) => {
            output.complain(&failure);
            failure.exit.into()
        }
    }
}
