//! The rule for input whose documented meaning is probably not what the user intended.
//!
//! Scripts may rely on that meaning, so kvcli keeps it and prints a warning. If a person has typed the command, kvcli asks
//! before it changes data.

use std::fmt::Display;
use std::io::{self, BufRead as _, IsTerminal as _};
use std::path::Path;

use nix::unistd::{getpgrp, getpid, tcgetpgrp};

use super::Output;
use crate::exit::Failure;

/// What a command would do with doubtful input.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Consequence {
    /// The command changes no data, or the doubt does not affect what it writes.
    Harmless,
    ChangesData,
}

impl Consequence {
    pub(crate) fn harmless_if(is_harmless: bool) -> Consequence {
        if is_harmless { Consequence::Harmless } else { Consequence::ChangesData }
    }
}

impl Output {
    /// Prints each warning. Fails if the command would change data, and the person who has typed it declines.
    pub(crate) fn doubt(
        &mut self,
        warnings: impl IntoIterator<Item: Display>,
        consequence: Consequence,
    ) -> Result<(), Failure> {
        let mut has_warned = false;
        for warning in warnings {
            self.warn(warning)?;
            has_warned = true;
        }

        if has_warned && consequence == Consequence::ChangesData && self.asks_about_doubts() && !self.ask("continue")? {
            return Err(Failure::usage("nothing was changed"));
        }
        Ok(())
    }

    /// Returns whether a doubt can lead to a question.
    pub(crate) fn asks_about_doubts(&self) -> bool {
        !self.is_confirmed && is_typed()
    }

    /// Applies the rule to an output directory named `-`, which the user probably means as standard output.
    pub(crate) fn doubt_directory(&mut self, directory: &Path) -> Result<(), Failure> {
        let warning =
            "this command cannot write to standard output, so `-` names a directory; to confirm that, write ./-";
        self.doubt((directory.as_os_str() == "-").then_some(warning), Consequence::ChangesData)
    }

    /// Asks a question, and returns whether the answer on standard input is yes.
    pub(crate) fn ask(&mut self, question: impl Display) -> io::Result<bool> {
        self.prompt(format_args!("{question}? [y/N] "))?;

        let mut answer = String::new();
        io::stdin().lock().read_line(&mut answer)?;
        Ok(matches!(answer.trim(), "y" | "Y" | "yes"))
    }
}

/// Returns whether a person has typed the command, and can answer a question. An interactive shell starts a process group for
/// each command, whereas the commands of a script join the group of the script.
fn is_typed() -> bool {
    let group = getpgrp();
    let is_in_background = tcgetpgrp(io::stdin()).is_ok_and(|foreground| foreground != group);
    group == getpid() && !is_in_background && io::stdin().is_terminal() && io::stderr().is_terminal()
}
