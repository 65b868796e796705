//! Writes commands in the Redis protocol.

use std::io::{self, Write};

/// Writes a command as an array of bulk strings.
pub(super) fn command(destination: &mut dyn Write, arguments: &[&[u8]]) -> io::Result<()> {
    write!(destination, "*{}\r\n", arguments.len())?;
    for argument in arguments {
        write!(destination, "${}\r\n", argument.len())?;
        destination.write_all(argument)?;
        destination.write_all(b"\r\n")?;
    }
    Ok(())
}

/// A sequence of commands that selects its own databases, so it can follow any other sequence.
pub(super) struct CommandWriter<W> {
    destination: W,
    /// The database of the latest SELECT.
    database: Option<u8>,
}

impl<W: Write> CommandWriter<W> {
    pub(super) fn new(destination: W) -> Self {
        CommandWriter { destination, database: None }
    }

    /// Writes SELECT, unless the database is already selected.
    pub(super) fn select(&mut self, database: u8) -> io::Result<()> {
        if self.database.replace(database) == Some(database) {
            return Ok(());
        }
        self.write(&[b"SELECT", database.to_string().as_bytes()])
    }

    pub(super) fn write(&mut self, arguments: &[&[u8]]) -> io::Result<()> {
        command(&mut self.destination, arguments)
    }

    pub(super) fn into_inner(self) -> W {
        self.destination
    }
}
