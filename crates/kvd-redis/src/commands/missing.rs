//! Errors for the Redis features that kvd leaves out. They name the feature, which is more helpful than "unknown command".

use super::{CommandSpec, is};
use kvd_resp::error::{RespError, shown};

/// Pairs of an error message and the space-separated commands that return it.
const MISSING: [(&str, &str); 2] = [
    ("kvd does not support modules", "module"),
    ("kvd does not support functions; send the code as a script with EVAL", "fcall fcall_ro function"),
];

/// Returns the error for `name` if it is a known but unsupported Redis command.
pub(super) fn refusal(name: &[u8]) -> Option<RespError> {
    // By convention, the commands of a module have names such as `JSON.SET`.
    if name.contains(&b'.') {
        return Some(format!("ERR unknown command '{}'; kvd does not support modules", shown(name)).into());
    }

    MISSING.iter().find_map(|(text, names)| {
        let name = names.split(' ').find(|candidate| is(name, candidate))?;
        Some(format!("ERR {text} ({})", name.to_ascii_uppercase()).into())
    })
}

/// Returns the error for an option that Valkey has and kvd lacks.
pub(super) fn option(spec: &CommandSpec, option: &[u8]) -> RespError {
    let command = spec.name.replace('|', " ").to_ascii_uppercase();
    format!("ERR kvd does not support the option {} of {command}", shown(option).to_ascii_uppercase()).into()
}
