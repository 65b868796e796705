//! The messages of the commands that carry function libraries.

use anyhow::anyhow;

use crate::exit::{Exit, Failure};

pub(super) fn count_of_libraries(count: usize) -> String {
    format!("{count} function {}", if count == 1 { "library" } else { "libraries" })
}

/// Returns the error for a server that must receive libraries, but is too old.
pub(super) fn unsupported() -> Failure {
    Failure::new(Exit::Server, anyhow!("cannot load function libraries, because the server is too old to support them"))
        .hint("upgrade the server")
}
