//! Writes a file that belongs to the user, such as an export or a certificate.
//!
//! Like a shell's `>`, an [`OutputFile`] follows symbolic links, writes to pipes and devices, and keeps the owner, group and
//! permissions of an existing file. Unlike `>`, it leaves that file unchanged until the new contents are complete.

use std::fs::{self, File, Metadata, Permissions};
use std::io::{self, ErrorKind, Write};
use std::os::fd::AsFd as _;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, fchown};
use std::path::{Path, PathBuf};

use rustix::fs::{XattrFlags, fsetxattr, getxattr};

use crate::AtomicFile;

const PRIVATE_MODE: u32 = 0o600;
const PUBLIC_MODE: u32 = 0o644;

/// The extended attribute in which Linux stores an access control list, and the size limit of such attributes.
const ACL_ATTRIBUTE: &str = "system.posix_acl_access";
const ATTRIBUTE_BYTES_MAX: usize = 64 << 10;

/// The users that may read a new file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Readers {
    /// The umask decides.
    Default,
    /// All users, regardless of the umask.
    Everyone,
    /// Only the owner. An existing file that all users can read is also made private.
    Owner,
}

/// A file that is being written. A regular file changes only in [`finish`](OutputFile::finish).
#[derive(Debug)]
pub struct OutputFile(Destination);

#[derive(Debug)]
enum Destination {
    Stream(File),
    Draft { file: AtomicFile, warning: Option<String> },
}

impl OutputFile {
    /// Opens standard output.
    pub fn stdout() -> io::Result<OutputFile> {
        let descriptor = io::stdout().as_fd().try_clone_to_owned()?;
        Ok(OutputFile(Destination::Stream(descriptor.into())))
    }

    /// Prepares to create or replace the file at `path`.
    pub fn create(path: &Path, readers: Readers) -> io::Result<OutputFile> {
        if path == Path::new("/dev/stdout") || path == Path::new("/dev/fd/1") {
            return OutputFile::stdout();
        }

        let old = match fs::metadata(path) {
            Ok(old) if old.is_file() => Some(old),
            // A rename would remove the pipe or the device.
            Ok(_) => return Ok(OutputFile(Destination::Stream(File::options().write(true).open(path)?))),
            Err(error) if error.kind() == ErrorKind::NotFound => None,
            Err(error) => return Err(error),
        };

        let target = follow_links(path);
        let file = match (&old, readers) {
            (Some(_), _) => AtomicFile::with_permissions(&target, Permissions::from_mode(PRIVATE_MODE))?,
            (None, Readers::Default) => AtomicFile::new(&target)?,
            (None, Readers::Everyone) => AtomicFile::with_mode(&target, PUBLIC_MODE)?,
            (None, Readers::Owner) => AtomicFile::with_mode(&target, PRIVATE_MODE)?,
        };

        let losses =
            old.map(|old| copy_access(&target, &old, file.as_file(), readers)).transpose()?.unwrap_or_default();
        let warning = (!losses.is_empty()).then(|| format!("{} did not keep {}", path.display(), losses.join(", or ")));
        Ok(OutputFile(Destination::Draft { file, warning }))
    }

    /// Completes the file. Returns a warning for the user if it has lost the owner, group or permissions of the replaced file.
    pub fn finish(self) -> io::Result<Option<String>> {
        match self.0 {
            Destination::Stream(_) => Ok(None),
            Destination::Draft { file, warning } => file.replace().map(|()| warning),
        }
    }

    fn writer(&mut self) -> &mut dyn Write {
        match &mut self.0 {
            Destination::Stream(file) => file,
            Destination::Draft { file, .. } => file,
        }
    }
}

impl Write for OutputFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.writer().write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.writer().flush()
    }
}

/// Returns the end of a chain of symbolic links, which need not exist. The caller has ruled out a loop.
fn follow_links(path: &Path) -> PathBuf {
    let mut target = path.to_owned();
    while let Ok(next) = fs::read_link(&target) {
        target.pop();
        target.push(next);
    }
    target
}

/// Gives `new` the owner, group and permissions of the file at `old_path`. Returns a description of each that it does not get.
fn copy_access(old_path: &Path, old: &Metadata, new: &File, readers: Readers) -> io::Result<Vec<String>> {
    let created = new.metadata()?;
    let old_mode = old.mode() & 0o777;
    let mut mode = old_mode;
    let mut losses = Vec::new();

    if readers == Readers::Owner && mode & 0o004 != 0 {
        mode = PRIVATE_MODE;
        losses.push(format!("its mode {old_mode:o} (all users could have read its confidential contents)"));
    }
    if created.gid() != old.gid()
        && let Err(error) = fchown(new, None, Some(old.gid()))
    {
        // The new group must not gain the rights of the old group.
        mode &= 0o707 | ((mode & 0o007) << 3);
        losses.push(format!("its group {} and that group's permissions ({error})", old.gid()));
    }

    if let Err(error) = new.set_permissions(Permissions::from_mode(mode)) {
        losses.push(format!("its mode {old_mode:o} ({error})"));
    }
    let mut acl = vec![0_u8; ATTRIBUTE_BYTES_MAX];
    if let Ok(length) = getxattr(old_path, ACL_ATTRIBUTE, &mut acl[..]) {
        // Setting the list would undo any restriction of the mode.
        let is_kept = mode == old_mode && fsetxattr(new, ACL_ATTRIBUTE, &acl[..length], XattrFlags::empty()).is_ok();
        losses.extend((!is_kept).then(|| "its access control list".to_owned()));
    }

    // The owner comes last, because only the owner may change the permissions.
    if created.uid() != old.uid()
        && let Err(error) = fchown(new, Some(old.uid()), None)
    {
        losses.push(format!("its owner {} ({error})", old.uid()));
    }
    Ok(losses)
}
