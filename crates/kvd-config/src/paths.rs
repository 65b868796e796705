//! Resolves paths in the configuration. Relative paths start at kvd's initial working directory, and `~` is the user's
//! home directory. The exception is an existing store in a directory literally named `~`, which earlier versions
//! created.

use std::fs;
use std::path::{Path, PathBuf};

use kvd_files::expand_in;

use super::address::Address;

/// A resolved data directory path.
pub struct DataDir {
    /// The absolute path. It may not exist yet.
    pub path: PathBuf,
    /// A warning about how the path was resolved, if any.
    pub warning: Option<String>,
}

/// Resolves the data directory `written` relative to the directory `base`.
pub fn data_dir(base: &Path, written: &Path) -> anyhow::Result<DataDir> {
    let literal = std::path::absolute(base.join(written))?;
    if written.starts_with("~") && is_used(&literal) {
        let written = written.display();
        let literal_shown = literal.display();
        let warning = format!(
            "{written} normally refers to your home directory, but kvd is using an existing store in a directory \
             literally named `~`. Replace {written} with {literal_shown} so that the store is found from any \
             working directory"
        );
        return Ok(DataDir { path: literal, warning: Some(warning) });
    }
    Ok(DataDir { path: absolute(base, written)?, warning: None })
}

/// Makes the path of a Unix socket absolute.
pub(super) fn complete(base: &Path, address: &mut Address) -> anyhow::Result<()> {
    if let Address::Unix(path) = address {
        *path = absolute(base, path)?;
    }
    Ok(())
}

/// Expands `~` and makes a path absolute. This is needed because a daemon changes its working directory.
pub(super) fn absolute(base: &Path, written: &Path) -> anyhow::Result<PathBuf> {
    Ok(std::path::absolute(base.join(expand_in(base, written)?))?)
}

/// Returns whether `dir` contains a store or a server's pid file.
fn is_used(dir: &Path) -> bool {
    let names = fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| PathBuf::from(entry.file_name()));
    names.into_iter().any(|name| {
        let extension = name.extension().and_then(|extension| extension.to_str());
        matches!(extension, Some("journal" | "snapshot" | "pid"))
    })
}
