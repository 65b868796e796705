//! The `access` command: shows or changes the store's access mode.

use std::io::Write as _;

use kvd_client::AccessMode;
use kvd_rest::access::{AccessBody, AccessKind};

use super::{Connection, print_document};
use crate::exit::{Exit, Failure};
use crate::flags::AccessChange;
use crate::render::Output;

pub(super) fn access(client: &Connection, output: &mut Output, change: Option<&AccessChange>) -> Result<Exit, Failure> {
    let mode = match change {
        None => client.access()?,
        Some(AccessChange::ReadOnly { reason }) => AccessMode::read_only(reason.clone().unwrap_or_default()),
        Some(AccessChange::ReadWrite) => AccessMode::read_write(),
    };
    if change.is_some() {
        client.set_access(&mode)?;
    }

    if output.view.is_json() {
        let kind = if mode.is_read_only { AccessKind::ReadOnly } else { AccessKind::ReadWrite };
        let body = AccessBody { mode: kind, writer: mode.writer, reason: mode.reason };
        return print_document(output, &serde_json::to_vec(&body).expect("the body has only strings"));
    }
    writeln!(output.out, "{}", describe(&mode))?;
    Ok(Exit::Ok)
}

/// Returns the mode as one line of text.
pub(super) fn describe(mode: &AccessMode) -> String {
    let writer = mode.writer.as_ref().map(|writer| format!(", except for the writer {writer}")).unwrap_or_default();
    let reason = mode.reason.as_ref().map(|reason| format!(": {reason}")).unwrap_or_default();
    format!("{}{writer}{reason}", if mode.is_read_only { "read-only" } else { "read-write" })
}
