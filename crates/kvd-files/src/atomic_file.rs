//! Atomic, durable file writes: write to a temporary file, fsync it, rename it, then fsync the directory.

use std::fs::{self, File, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use tempfile::{Builder, NamedTempFile};

use crate::SignalCleanup;
use crate::directory::{make_dir, parent_of, sync_dir};
use kvd_platform::sync_file_system;

/// The default mode of new files, before the umask is applied.
const NEW_FILE_MODE: u32 = 0o666;

/// The name prefix of temporary files and directories.
const PREFIX: &str = ".kvd-unfinished-";

/// A temporary file that atomically replaces its target when finished. It is removed on drop, and when a signal
/// terminates the process.
#[derive(Debug)]
pub struct AtomicFile {
    // Field order matters: the file must be removed before it is unregistered from signal cleanup.
    file: NamedTempFile,
    _unfinished: SignalCleanup,
    /// The final path.
    target: PathBuf,
}

impl AtomicFile {
    /// Creates a temporary file for `target` in the same directory. It takes the permissions of an existing target,
    /// minus the umask.
    pub fn new(target: &Path) -> io::Result<AtomicFile> {
        let permissions = match fs::metadata(target) {
            Ok(existing) => existing.permissions(),
            Err(_) => Permissions::from_mode(NEW_FILE_MODE),
        };
        AtomicFile::with_permissions(target, permissions)
    }

    /// Like [`new`](AtomicFile::new), but sets exactly `mode`, regardless of the umask.
    pub fn with_mode(target: &Path, mode: u32) -> io::Result<AtomicFile> {
        let draft = AtomicFile::with_permissions(target, Permissions::from_mode(mode))?;
        draft.file.as_file().set_permissions(Permissions::from_mode(mode))?;
        Ok(draft)
    }

    pub(crate) fn with_permissions(target: &Path, permissions: Permissions) -> io::Result<AtomicFile> {
        let make = || {
            let file = Builder::new().prefix(PREFIX).permissions(permissions).tempfile_in(directory_of(target))?;
            let path = file.path().to_owned();
            Ok((file, path))
        };
        let (file, unfinished) = SignalCleanup::create(|path| fs::remove_file(path), make)?;
        Ok(AtomicFile { file, _unfinished: unfinished, target: target.to_owned() })
    }

    pub(crate) fn as_file(&self) -> &File {
        self.file.as_file()
    }

    /// Syncs the file and renames it to its target, replacing any existing file. If only the directory sync fails,
    /// returns an error although the target was replaced.
    pub fn replace(self) -> io::Result<()> {
        self.finish(|file, target| file.persist(target), sync_name)
    }

    /// Like [`replace`](AtomicFile::replace), but fails with [`AlreadyExists`](io::ErrorKind::AlreadyExists) if the target
    /// exists.
    pub fn keep_existing(self) -> io::Result<()> {
        self.finish(|file, target| file.persist_noclobber(target), sync_name)
    }

    fn finish(
        self,
        persist: impl FnOnce(NamedTempFile, &Path) -> Result<File, tempfile::PersistError>,
        sync_name: impl FnOnce(&File, &Path) -> io::Result<()>,
    ) -> io::Result<()> {
        // Sync before the rename, so that a crash cannot leave a partial file under the final name.
        self.file.as_file().sync_all()?;
        let file = persist(self.file, &self.target)?;
        sync_name(&file, directory_of(&self.target))
    }
}

impl Write for AtomicFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.file.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

/// Creates `directory` if needed, lets `write` fill a temporary directory, then moves each file into `directory`
/// atomically. Existing files with the same names are replaced.
pub(crate) fn fill(directory: &Path, write: impl FnOnce(&Path) -> io::Result<()>) -> io::Result<()> {
    make_dir(directory, 0o777)?;
    let make = || {
        let staging = Builder::new().prefix(PREFIX).tempdir_in(directory)?;
        let path = staging.path().to_owned();
        Ok((staging, path))
    };
    let (staging, _unfinished) = SignalCleanup::create(|path| fs::remove_dir_all(path), make)?;

    write(staging.path())?;
    for entry in fs::read_dir(staging.path())? {
        let entry = entry?;
        File::open(entry.path())?.sync_all()?;
        fs::rename(entry.path(), directory.join(entry.file_name()))?;
    }

    staging.close()?;
    sync_dir(directory)
}

/// Makes the directory entry of a new file durable.
fn sync_name(file: &File, directory: &Path) -> io::Result<()> {
    match sync_dir(directory) {
        // A directory can be writable but not readable. In that case, sync the entire file system.
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => sync_file_system(file),
        synced => synced,
    }
}

fn directory_of(path: &Path) -> &Path {
    // Only `/` has no parent, and it cannot be a file.
    parent_of(path).unwrap_or(path)
}

#[cfg(test)]
mod tests {
    use std::io::ErrorKind;

    use super::*;

    fn draft(target: &Path, text: &str) -> AtomicFile {
        let mut draft = AtomicFile::new(target).unwrap();
        draft.write_all(text.as_bytes()).unwrap();
        draft
    }

    fn names(directory: &Path) -> Vec<String> {
        let entries = fs::read_dir(directory).unwrap();
        let mut names: Vec<_> = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
        names.sort();
        names
    }

    #[test]
    fn target_changes_only_when_the_draft_is_finished() {
        let directory = tempfile::tempdir().unwrap();
        let target = directory.path().join("file");
        fs::write(&target, "old").unwrap();
        fs::set_permissions(&target, Permissions::from_mode(0o640)).unwrap();

        drop(draft(&target, "given up"));
        let new = draft(&target, "new");
        assert_eq!(fs::read_to_string(&target).unwrap(), "old");

        new.replace().unwrap();
        assert_eq!(fs::read_to_string(&target).unwrap(), "new");
        assert_eq!(fs::metadata(&target).unwrap().permissions().mode() & 0o777, 0o640);

        let refused = draft(&target, "newer").keep_existing().unwrap_err();
        assert_eq!(
            (refused.kind(), fs::read_to_string(&target).unwrap()),
            (ErrorKind::AlreadyExists, "new".to_owned())
        );
        assert_eq!(names(directory.path()), ["file"]);
    }

    #[test]
    fn directory_sync_failure_is_reported() {
        let directory = tempfile::tempdir().unwrap();
        let target = directory.path().join("file");
        let persist = |file: NamedTempFile, target: &Path| file.persist(target);
        let fail = |_: &File, synced: &Path| {
            assert_eq!((synced, fs::read_to_string(&target).unwrap()), (directory.path(), "new".to_owned()));
            Err(ErrorKind::Other.into())
        };

        assert_eq!(draft(&target, "new").finish(persist, fail).unwrap_err().kind(), ErrorKind::Other);
        assert_eq!(directory_of(Path::new("file")), Path::new("."));
    }

    #[test]
    fn failed_fill_leaves_the_directory_unchanged() {
        let directory = tempfile::tempdir().unwrap();
        fs::write(directory.path().join("a"), "old").unwrap();

        let refused =
            fill(directory.path(), |staging| fs::write(staging.join("a"), "half").and(Err(ErrorKind::Other.into())));
        assert_eq!(refused.unwrap_err().kind(), ErrorKind::Other);
        assert_eq!(fs::read_to_string(directory.path().join("a")).unwrap(), "old");

        fill(directory.path(), |staging| fs::write(staging.join("a"), "new").and(fs::write(staging.join("b"), "")))
            .unwrap();
        assert_eq!(fs::read_to_string(directory.path().join("a")).unwrap(), "new");
        assert_eq!(names(directory.path()), ["a", "b"]);
    }
}
