//! Errors for the commands of modules, which kvd leaves out. Naming the feature is more helpful than "unknown command".

use super::{CommandSpec, is};
use kvd_resp::error::{RespError, shown};

/// Returns the error for `name` if it is a known but unsupported Redis command.
pub(super) fn refusal(name: &[u8]) -> Option<RespError> {
    // By convention, the commands of a module have names such as `JSON.SET`.
    if name.contains(&b'.') {
        return Some(format!("ERR unknown command '{}'; kvd does not support modules", shown(name)).into());
    }
    is(name, "module").then(|| "ERR kvd does not support modules (MODULE)".into())
}

/// Returns the error for an option that Valkey has and kvd lacks.
pub(super) fn option(spec: &CommandSpec, option: &[u8]) -> RespError {
    let command = spec.name.replace('|', " ").to_ascii_uppercase();
    format!("ERR kvd does not support the option {} of {command}", shown(option).to_ascii_uppercase()).into()
}
