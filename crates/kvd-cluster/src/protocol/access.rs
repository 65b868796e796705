//! The access mode of a Raft group. It is replicated beside the tokens, under a name that no token can have, so snapshots and
//! new members receive it as well.

use kvd_types::ReadOnly;

use crate::protocol::control::Tokens;

const NAME: &str = "access:mode";

/// Makes the entry a comment in the format of token files, so that it defines no token.
const COMMENT: &str = "#";

/// Returns the replicated change that sets the access mode. `None` means read-write.
pub fn access_change(mode: Option<&ReadOnly>) -> Tokens {
    Tokens::from([(NAME.to_owned(), mode.map(|mode| format!("{COMMENT}{}", mode.encode())))])
}

/// Returns the access mode that the replicated entries specify.
pub(crate) fn mode_in(entries: &Tokens) -> Option<ReadOnly> {
    let text = entries.get(NAME)?.as_deref()?;
    Some(ReadOnly::decode(text.strip_prefix(COMMENT).unwrap_or(text)))
}
