//! Expands a leading `~` in paths. Shells expand `--data-dir ~/data`, but not `--data-dir=~/data` or paths in
//! configuration files. Without expansion, kvd would create a directory named `~`, and an attempt to remove it with `rm
//! -r ~` would delete the home directory.

use std::env;
use std::path::{Path, PathBuf};

/// An error from expanding a leading `~`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TildeError {
    /// The path starts with `~user`. Only the current user's home directory is supported.
    #[error("cannot expand `{path}`: ~user is not supported; use the full path, or ./{path} for a file with this name")]
    OtherUser { path: String },
    /// The home directory is unknown.
    #[error("cannot expand `{path}`: the home directory is unknown; set HOME, or use the full path")]
    NoHome { path: String },
}

/// Replaces a leading `~` with the user's home directory, and returns other paths unchanged.
///
/// Fails if the home directory is unknown, or if the path starts with `~user` and no such file exists.
pub fn expand(path: &Path) -> Result<PathBuf, TildeError> {
    expand_in(Path::new(""), path)
}

/// Like [`expand`], for a path that is relative to `base`. The base is used only to check whether a `~user` path
/// exists, and is not prepended to the result.
pub fn expand_in(base: &Path, path: &Path) -> Result<PathBuf, TildeError> {
    expand_with(path, env::home_dir(), |path| base.join(path).exists())
}

fn expand_with(path: &Path, home: Option<PathBuf>, exists: impl Fn(&Path) -> bool) -> Result<PathBuf, TildeError> {
    let written = || path.display().to_string();
    match path.strip_prefix("~") {
        Ok(rest) => {
            let home = home.filter(|home| home.is_absolute()).ok_or_else(|| TildeError::NoHome { path: written() })?;
            // Joining an empty path would add a slash.
            Ok(if rest.as_os_str().is_empty() { home } else { home.join(rest) })
        }
        Err(_) if path.as_os_str().as_encoded_bytes().starts_with(b"~") && !exists(path) => {
            Err(TildeError::OtherUser { path: written() })
        }
        Err(_) => Ok(path.to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_leading_tilde_is_expanded() {
        for (path, expanded) in [
            ("~", "/me"),
            ("~/", "/me"),
            ("~/data", "/me/data"),
            ("~//data", "/me/data"),
            ("./~/data", "./~/data"),
            ("/srv/~/data", "/srv/~/data"),
            ("data~", "data~"),
            ("", ""),
        ] {
            let home = Some("/me".into());
            assert_eq!(expand_with(Path::new(path), home, |_| false).unwrap(), Path::new(expanded), "{path:?}");
        }
    }

    #[test]
    fn unexpandable_paths_are_rejected() {
        let home = || Some(PathBuf::from("/me"));
        let other = TildeError::OtherUser { path: "~you/data".to_owned() };
        assert_eq!(expand_with(Path::new("~you/data"), home(), |_| false), Err(other));
        assert_eq!(expand_with(Path::new("~you/data"), home(), |_| true).unwrap(), Path::new("~you/data"));

        for home in [None, Some(PathBuf::new())] {
            let none = TildeError::NoHome { path: "~/x".to_owned() };
            assert_eq!(expand_with(Path::new("~/x"), home, |_| true), Err(none));
        }
    }
}
