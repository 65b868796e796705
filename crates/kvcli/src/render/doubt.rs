//! The rule for input whose documented meaning is probably not what the user intends: the command fails before it acts, unless
//! `--yes` accepts that meaning.

use std::fmt::Display;
use std::path::Path;

use super::Output;
use crate::exit::Failure;
use crate::input::Files;

impl Output {
    /// Fails with the first doubt. With `--yes`, reports each doubt instead.
    pub(crate) fn doubt(&mut self, doubts: impl IntoIterator<Item: Display>) -> Result<(), Failure> {
        for doubt in doubts {
            if !self.is_confirmed {
                return Err(
                    Failure::usage(doubt.to_string()).hint("nothing was changed; --yes accepts the command as it is")
                );
            }
            self.warn(doubt)?;
        }
        Ok(())
    }

    /// Applies the rule to the arguments and files that have been read, and then prints their notes and warnings.
    pub(crate) fn check_input(&mut self, files: &mut Files) -> Result<(), Failure> {
        self.doubt(files.doubts.drain(..))?;
        files.notes.drain(..).try_for_each(|note| self.note(note))?;
        Ok(files.warnings.drain(..).try_for_each(|warning| self.warn(warning))?)
    }

    /// Applies the rule to an output directory named `-`, which the user probably means as standard output.
    pub(crate) fn doubt_directory(&mut self, directory: &Path) -> Result<(), Failure> {
        let doubt =
            "this command cannot write to standard output, so `-` names a directory; to confirm that, write ./-";
        self.doubt((directory.as_os_str() == "-").then_some(doubt))
    }
}
