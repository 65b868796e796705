//! The messages of the commands that carry function libraries, or leave them out.

use anyhow::anyhow;
use kvd_client::StatusCode;
use kvd_client::blocking::Client;

use crate::exit::{Exit, Failure};

pub(super) fn count_of_libraries(count: usize) -> String {
    format!("{count} function {}", if count == 1 { "library" } else { "libraries" })
}

/// Returns the error for a server that must receive libraries, but is too old.
pub(super) fn unsupported() -> Failure {
    Failure::new(Exit::Server, anyhow!("cannot load function libraries, because the server is too old to support them"))
        .hint("upgrade the server")
}

/// Returns a warning if the store has libraries, which no export contains.
pub(super) fn export_warning(client: &Client) -> Option<String> {
    match client.libraries() {
        Ok(libraries) => libraries.filter(|libraries| !libraries.is_empty()).map(|libraries| {
            let count = count_of_libraries(libraries.sources.len());
            format!("this export lacks the store's {count}; use `kvcli backup`, or FUNCTION DUMP and FUNCTION RESTORE")
        }),
        Err(error) if error.status() == Some(StatusCode::FORBIDDEN) => None,
        Err(error) => Some(format!("this export lacks any function libraries, and they cannot be listed: {error}")),
    }
}
