//! Rollback requests, which restore an old value of a key. The other history routes have no body and are handled in
//! `request`.

use kvd_types::{Command, Condition, Key};

use super::body::{self, Format};
use super::problem::Problem;

/// A rollback request whose body has not been read yet.
#[derive(Debug)]
pub struct Rollback<'a> {
    key: Key<'a>,
    condition: Condition,
    format: Format,
}

impl<'a> Rollback<'a> {
    pub(crate) fn new(key: Key<'a>, condition: Condition, format: Format) -> Rollback<'a> {
        Rollback { key, condition, format }
    }

    /// Builds the command from the request body. Fails with 400 if the body is malformed, or 422 if it has no revision.
    pub fn command(self, body: &[u8]) -> Result<Command<'a>, Problem> {
        let to = body::decode_rollback(self.format, body)?;
        Ok(Command::Rollback(kvd_types::Rollback { key: self.key, to, condition: self.condition }))
    }
}
