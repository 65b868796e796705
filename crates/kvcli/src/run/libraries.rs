//! The messages of the commands that carry function libraries, or leave them out.

use anyhow::anyhow;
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

/// Returns a warning if the store is known to have libraries, which no export contains. The export is complete without this
/// advice, so a failure to list them is not reported.
pub(super) fn export_warning(client: &Client) -> Option<String> {
    let libraries = client.libraries().ok()?.filter(|libraries| !libraries.is_empty())?;
    let count = count_of_libraries(libraries.sources.len());
    Some(format!("this export lacks the store's {count}; use `kvcli backup`, or FUNCTION DUMP and FUNCTION RESTORE"))
}
