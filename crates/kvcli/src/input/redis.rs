//! Collects the arguments of a Redis command.

use std::os::unix::ffi::OsStrExt as _;

use super::{Files, name};
use crate::exit::Failure;
use crate::flags::{Publish, Redis};

/// Returns the name of the command, followed by its arguments.
pub(crate) fn redis_command(arguments: &Redis, files: &mut Files) -> Result<Vec<Vec<u8>>, Failure> {
    let mut command: Vec<_> = arguments.words.iter().map(|word| word.as_bytes().to_vec()).collect();
    if arguments.stdin {
        command.push(files.read(b"-")?);
    }

    if let Some(tag) = arguments.stdin_as.as_ref().map(|tag| tag.as_bytes()) {
        let Some(placeholder) = command[1..].iter_mut().find(|argument| *argument == tag) else {
            return Err(Failure::usage(format!("expected the argument `{}` that -X names, found none", name(tag)))
                .hint("put the tag in the place of the input, as in `kvcli redis -X DATA set KEY DATA nx`"));
        };
        *placeholder = files.read(b"-")?;
    }
    Ok(command)
}

/// Returns the message of `publish`.
pub(crate) fn message(arguments: &Publish, files: &mut Files) -> Result<Vec<u8>, Failure> {
    if arguments.message == "-" { files.read(b"-") } else { Ok(arguments.message.as_bytes().to_vec()) }
}
