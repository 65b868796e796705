//! Creates directories durably, so that they survive a power failure.

use std::fs::{DirBuilder, File, Permissions, remove_dir, set_permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::Path;

use rustix::io::Errno;

use kvd_platform::sync_directory;

/// Creates a directory and its missing parents with `mode`, minus the umask. Syncs the parent of each new directory,
/// since a power failure could otherwise lose the directory and the files in it.
pub fn make_dir(directory: &Path, mode: u32) -> io::Result<()> {
    make(directory, mode, sync_dir)
}

/// Like [`make_dir`], but gives the new directories mode 755 regardless of the umask.
pub fn make_shared_dir(directory: &Path) -> io::Result<()> {
    let is_missing = |dir: &&Path| !dir.as_os_str().is_empty() && !dir.exists();
    let missing: Vec<&Path> = directory.ancestors().take_while(is_missing).collect();
    make_dir(directory, 0o755)?;
    missing.iter().try_for_each(|dir| set_permissions(dir, Permissions::from_mode(0o755)))
}

/// Syncs a directory's entries to disk. Without this, a synced file can still disappear after a power failure.
pub fn sync_dir(directory: &Path) -> io::Result<()> {
    match sync_directory(&File::open(directory)?) {
        // Some network file systems cannot sync a directory. They store the entry on the server when it is created.
        Err(Errno::INVAL | Errno::NOTSUP) => Ok(()),
        synced => Ok(synced?),
    }
}

fn make(directory: &Path, mode: u32, sync: impl Fn(&Path) -> io::Result<()>) -> io::Result<()> {
    let parents = parents_of_missing(directory);
    DirBuilder::new().recursive(true).mode(mode).create(directory)?;

    for parent in &parents {
        if let Err(error) = sync(parent) {
            // Remove the new directories, or a retry would assume that they are durable. `remove_dir` does not remove a
            // directory that is no longer empty.
            for created in directory.ancestors().take(parents.len()) {
                if remove_dir(created).is_err() {
                    break;
                }
            }

            let message = format!("cannot sync the directory {}: {error}", parent.display());
            return Err(io::Error::new(error.kind(), message));
        }
    }
    Ok(())
}

/// Returns the parent of each directory that must be created for `directory` to exist.
fn parents_of_missing(directory: &Path) -> Vec<&Path> {
    let missing = directory.ancestors().take_while(|parent| !parent.as_os_str().is_empty() && !parent.exists());
    missing.filter_map(parent_of).collect()
}

/// Returns the parent directory of a path, which is `.` for a bare file name.
pub(crate) fn parent_of(path: &Path) -> Option<&Path> {
    path.parent().map(|parent| if parent.as_os_str().is_empty() { Path::new(".") } else { parent })
}

#[cfg(test)]
mod tests {
    use std::io::ErrorKind;

    use super::*;

    #[test]
    fn parents_of_all_new_directories_are_found() {
        let temp_dir = tempfile::tempdir().unwrap();
        let existing = temp_dir.path();
        let new = existing.join("new");

        assert_eq!(parents_of_missing(&new.join("data")), [&new, existing]);
        assert!(parents_of_missing(existing).is_empty());
        assert_eq!(parents_of_missing(Path::new("no such/data")), [Path::new("no such"), Path::new(".")]);
    }

    #[test]
    fn new_directory_is_removed_if_sync_fails() {
        let temp_dir = tempfile::tempdir().unwrap();
        let existing = temp_dir.path();
        let new = existing.join("new");

        let fail = |parent: &Path| if parent == existing { Err(ErrorKind::Other.into()) } else { Ok(()) };
        make(&new.join("data"), 0o700, fail).unwrap_err();
        assert!(!new.exists() && existing.exists());

        make(&new.join("data"), 0o700, |_| Ok(())).unwrap();
        make(&new.join("data"), 0o700, |_| panic!("an existing directory needs no sync")).unwrap();
    }
}
