//! Quotes paths for the shell commands that error messages suggest.

use std::borrow::Cow;
use std::path::Path;

/// Quotes a path for use in a shell command.
pub fn quoted(path: &Path) -> String {
    let path = path.to_string_lossy();
    // Quoting fails only for a NUL byte, which a valid path cannot contain.
    shlex::try_quote(&path).unwrap_or(Cow::Borrowed(&path)).into_owned()
}
