//! Implements `Disk` on the real file system, using rustix where std has no equivalent. A failed fsync is never
//! retried. Files are opened relative to a directory handle, so the store follows its directory if that is moved.

use std::fs::{File, OpenOptions, TryLockError};
use std::io::{self, IoSlice};
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustix::fs::{AtFlags, Dir, Gid, Mode, OFlags, RawMode, Uid, fchown, fstatvfs, openat, renameat, unlinkat};
use rustix::io::{Errno, retry_on_intr};
use rustix::process::geteuid;

use crate::disk::{Disk, DiskFile, DiskLock};
use crate::error::Error;

/// The file that is locked while a process uses the directory.
const LOCK: &str = "journal.lock";

#[derive(Clone, Debug)]
pub struct RealDisk {
    dir: Arc<File>,
    /// The path at which the directory was opened, for messages.
    path: PathBuf,
}

impl RealDisk {
    /// Opens the directory at `path`. Fails if it does not exist or is not readable.
    pub fn open(path: impl AsRef<Path>) -> Result<RealDisk, Error> {
        let path = path.as_ref().to_owned();
        let mut options = OpenOptions::new();
        let dir = options.read(true).custom_flags(OFlags::DIRECTORY.bits().cast_signed()).open(&path);
        Ok(RealDisk { dir: Arc::new(dir.map_err(Error::trying("open", &path.display().to_string()))?), path })
    }

    /// Opens a file in the directory. New files get mode 0600, because they hold all the data and other users may have
    /// access to the directory.
    fn file(&self, name: &str, flags: OFlags) -> io::Result<File> {
        let opened = retry_on_intr(|| openat(&*self.dir, name, flags | OFlags::CLOEXEC, Mode::RUSR | Mode::WUSR));
        let file = opened?.into();
        if flags.contains(OFlags::EXCL) {
            give_to_owner(&file, &self.dir)?;
        }
        Ok(file)
    }
}

/// When running as root, creates `path` if it is missing and gives it to the directory's owner, so that the owner's
/// server can use it later. An existing file is left unchanged, because it could be a link to one of root's files.
pub fn make_for_owner(path: &Path, mode: RawMode) -> io::Result<()> {
    let name = path.file_name();
    let is_root = geteuid().is_root();
    let Some(name) = name else { return Ok(()) };
    if !is_root {
        return Ok(());
    }

    let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty());
    make_in(&File::open(dir.unwrap_or(Path::new(".")))?, Path::new(name), Mode::from_raw_mode(mode))
}

fn make_in(dir: &File, name: &Path, mode: Mode) -> io::Result<()> {
    let flags = OFlags::CREATE | OFlags::EXCL | OFlags::WRONLY | OFlags::CLOEXEC;
    match retry_on_intr(|| openat(dir, name, flags, mode)) {
        Ok(file) => give_to_owner(&file.into(), dir),
        Err(Errno::EXIST) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// Changes a file's owner to the directory's owner. Only call this for a file that this process created; see
/// [`make_for_owner`].
fn give_to_owner(file: &File, dir: &File) -> io::Result<()> {
    let dir = dir.metadata()?;
    if geteuid().is_root() && dir.uid() != 0 {
        // If chown is not permitted, as in some containers, root keeps the file.
        let _ = fchown(file, Some(Uid::from_raw(dir.uid())), Some(Gid::from_raw(dir.gid())));
    }
    Ok(())
}

impl Disk for RealDisk {
    fn location(&self) -> String {
        self.path.display().to_string()
    }

    fn lock(&self) -> io::Result<Box<dyn DiskLock>> {
        make_in(&self.dir, Path::new(LOCK), Mode::RUSR | Mode::WUSR)?;
        let file = self.file(LOCK, OFlags::CREATE | OFlags::WRONLY)?;
        locked(file.try_lock())?;
        Ok(Box::new(RealLock { _file: Some(file) }))
    }

    fn lock_shared(&self) -> io::Result<Box<dyn DiskLock>> {
        let file = match self.file(LOCK, OFlags::RDONLY) {
            Ok(file) => file,
            // A copied directory may have no lock file, which means that no process has it locked.
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Box::new(RealLock { _file: None })),
            Err(error) => return Err(error),
        };
        locked(file.try_lock_shared())?;
        Ok(Box::new(RealLock { _file: Some(file) }))
    }

    fn list(&self) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in Dir::read_from(&*self.dir)? {
            // kvd's file names are UTF-8, so skip any others.
            let entry = entry?;
            let name = entry.file_name().to_str().ok().filter(|name| ![".", ".."].contains(name));
            names.extend(name.map(str::to_owned));
        }
        Ok(names)
    }

    fn create(&self, name: &str) -> io::Result<Box<dyn DiskFile>> {
        Ok(Box::new(RealFile(self.file(name, OFlags::CREATE | OFlags::EXCL | OFlags::RDWR)?)))
    }

    fn open(&self, name: &str) -> io::Result<Box<dyn DiskFile>> {
        Ok(Box::new(RealFile(self.file(name, OFlags::RDONLY)?)))
    }

    fn open_to_write(&self, name: &str) -> io::Result<Box<dyn DiskFile>> {
        Ok(Box::new(RealFile(self.file(name, OFlags::RDWR)?)))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        Ok(renameat(&*self.dir, from, &*self.dir, to)?)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        Ok(unlinkat(&*self.dir, name, AtFlags::empty())?)
    }

    fn free_bytes(&self) -> u64 {
        // Some file systems do not report their size.
        let disk = fstatvfs(&*self.dir).ok().filter(|disk| disk.f_blocks > 0);
        disk.map_or(u64::MAX, |disk| disk.f_bavail.saturating_mul(disk.f_frsize))
    }

    fn sync_dir(&self) -> io::Result<()> {
        self.dir.sync_all()
    }
}

fn locked(result: Result<(), TryLockError>) -> io::Result<()> {
    result.map_err(|error| match error {
        TryLockError::WouldBlock => io::ErrorKind::WouldBlock.into(),
        TryLockError::Error(error) => error,
    })
}

/// Holds the locked file. The kernel releases the lock when the file is closed, even if the process is killed.
struct RealLock {
    _file: Option<File>,
}

impl DiskLock for RealLock {}

struct RealFile(File);

impl DiskFile for RealFile {
    fn size(&self) -> io::Result<u64> {
        Ok(self.0.metadata()?.len())
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.0.read_exact_at(buffer, offset)
    }

    fn write_at(&self, mut offset: u64, mut parts: &mut [IoSlice<'_>]) -> io::Result<()> {
        // Drop leading empty slices, so that a write of 0 bytes really means that the disk accepts nothing.
        IoSlice::advance_slices(&mut parts, 0);
        while !parts.is_empty() {
            match rustix::io::pwritev(&self.0, parts, offset) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(written) => {
                    offset += written as u64;
                    IoSlice::advance_slices(&mut parts, written);
                }
                Err(Errno::INTR) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }

    fn allocate(&self, len: u64) -> io::Result<()> {
        match kvd_platform::preallocate(&self.0, len) {
            // Writing zeros reserves the space too.
            Err(error) if error.kind() == io::ErrorKind::Unsupported => self.initialize(self.size()?..len),
            result => result,
        }
    }

    fn initialize(&self, range: Range<u64>) -> io::Result<()> {
        static ZEROS: [u8; 64 << 10] = [0; 64 << 10];
        range.clone().step_by(ZEROS.len()).try_for_each(|at| {
            let count = (range.end - at).min(ZEROS.len() as u64);
            self.write_at(at, &mut [IoSlice::new(&ZEROS[..count as usize])])
        })
    }

    fn start_writeback(&self, range: Range<u64>) {
        kvd_platform::start_writeback(&self.0, range);
    }

    fn release(&self, offset: u64) -> io::Result<()> {
        let unused = offset..self.size()?;
        if unused.is_empty() { Ok(()) } else { kvd_platform::punch_hole(&self.0, unused) }
    }

    fn truncate(&self, len: u64) -> io::Result<()> {
        self.0.set_len(len)
    }

    fn sync(&self) -> io::Result<()> {
        self.0.sync_data()
    }

    fn check_name(&self) -> io::Result<()> {
        if self.0.metadata()?.nlink() == 0 {
            return Err(io::Error::other("the file was deleted while in use"));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn vectored_write_reads_back() {
        let dir = tempfile::tempdir().unwrap();
        let disk = RealDisk::open(dir.path()).unwrap();

        let file = disk.create("a").unwrap();
        file.allocate(100).unwrap();
        file.write_at(3, &mut [IoSlice::new(b""), IoSlice::new(b"ab"), IoSlice::new(b"c"), IoSlice::new(b"")]).unwrap();
        file.sync().unwrap();
        disk.rename("a", "b").unwrap();
        disk.sync_dir().unwrap();

        let file = disk.open("b").unwrap();
        let mut bytes = [1; 6];
        file.read_at(2, &mut bytes).unwrap();
        assert_eq!((&bytes, file.size().unwrap()), (b"\0abc\0\0", 100));

        disk.open_to_write("b").unwrap().truncate(4).unwrap();
        assert_eq!(file.read_at(2, &mut bytes).unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
        assert_eq!(disk.list().unwrap(), ["b"]);
    }

    #[test]
    fn released_space_is_freed_and_reads_as_zeros() {
        let dir = tempfile::tempdir().unwrap();
        let disk = RealDisk::open(dir.path()).unwrap();
        let file = disk.create("a").unwrap();
        file.allocate(1 << 20).unwrap();
        file.write_at(0, &mut [IoSlice::new(&[7; 10_000])]).unwrap();
        let allocated_bytes = || dir.path().join("a").metadata().unwrap().blocks() * 512;
        assert!(allocated_bytes() >= 1 << 20);

        let file = disk.open_to_write("a").unwrap();
        file.release(5_000).unwrap();
        file.release(1 << 20).unwrap();

        let mut bytes = [1; 5_002];
        file.read_at(4_998, &mut bytes).unwrap();
        assert_eq!((&bytes[..2], bytes[2..].iter().any(|byte| *byte != 0)), (&[7, 7][..], false));
        assert!(allocated_bytes() < 100_000 && file.size().unwrap() == 1 << 20, "{}", allocated_bytes());
    }

    #[test]
    fn files_created_by_root_belong_to_the_directory_owner() {
        if !geteuid().is_root() {
            return kvd_testkit::not_tested("ownership of files created by root: requires root");
        }

        let dir = tempfile::tempdir().unwrap();
        let root_file = tempfile::NamedTempFile::new().unwrap();
        std::os::unix::fs::chown(dir.path(), Some(4_321), Some(4_322)).unwrap();
        std::os::unix::fs::symlink(root_file.path(), dir.path().join("link")).unwrap();
        std::os::unix::fs::symlink(root_file.path(), dir.path().join(LOCK)).unwrap();

        let disk = RealDisk::open(dir.path()).unwrap();
        drop((disk.create("a").unwrap(), disk.lock().unwrap()));
        for name in ["b", "link"] {
            make_for_owner(&dir.path().join(name), 0o600).unwrap();
        }

        let owner = |name: &str| {
            std::fs::metadata(dir.path().join(name)).map(|metadata| (metadata.uid(), metadata.gid())).unwrap()
        };
        assert_eq!(["a", "b"].map(owner), [(4_321, 4_322); 2]);
        assert_eq!(["link", LOCK].map(owner), [(0, 0); 2], "a symlink must not change the owner of root's file");
    }

    #[test]
    fn open_directory_is_followed_when_moved() {
        let parent = tempfile::tempdir().unwrap();
        let [original, moved] = ["here", "moved"].map(|name| parent.path().join(name));
        std::fs::create_dir(&original).unwrap();
        let disk = RealDisk::open(&original).unwrap();
        drop(disk.create("a").unwrap());

        std::fs::rename(&original, &moved).unwrap();
        std::fs::create_dir(&original).unwrap();
        drop(disk.create("b").unwrap());
        disk.rename("a", "c").unwrap();
        disk.sync_dir().unwrap();

        let names = |path| {
            let mut names = RealDisk::open(path).unwrap().list().unwrap();
            names.sort_unstable();
            names
        };
        assert_eq!((names(&original), names(&moved)), (vec![], vec!["b".to_owned(), "c".to_owned()]));
    }

    #[test]
    fn new_files_are_private_to_their_owner() {
        use std::os::unix::fs::PermissionsExt as _;
        let dir = tempfile::tempdir().unwrap();
        let _file = RealDisk::open(dir.path()).unwrap().create("a").unwrap();
        let mode = dir.path().join("a").metadata().unwrap().permissions().mode();
        assert_eq!(mode & 0o077, 0, "{mode:o}");
    }

    #[test]
    fn initializing_writes_zeros_to_exactly_its_range() {
        let dir = tempfile::tempdir().unwrap();
        let file = RealFile(File::create_new(dir.path().join("a")).unwrap());
        file.write_at(0, &mut [IoSlice::new(b"abc")]).unwrap();
        file.initialize(3..(64 << 10) + 5).unwrap();
        assert!(std::fs::read(dir.path().join("a")).unwrap() == [&b"abc"[..], &[0; (64 << 10) + 2]].concat());
    }

    #[test]
    fn exclusive_lock_excludes_all_other_locks() {
        let dir = tempfile::tempdir().unwrap();
        let disk = RealDisk::open(dir.path()).unwrap();
        drop(disk.lock_shared().unwrap());
        assert!(disk.list().unwrap().is_empty(), "a shared lock must not create a file");

        let lock = disk.lock().unwrap();
        let other = RealDisk::open(dir.path()).unwrap();
        for result in [other.lock(), other.lock_shared()] {
            assert_eq!(result.err().map(|error| error.kind()), Some(io::ErrorKind::WouldBlock));
        }

        drop(lock);
        let readers = [disk.lock_shared().unwrap(), other.lock_shared().unwrap()];
        assert_eq!(disk.lock().err().map(|error| error.kind()), Some(io::ErrorKind::WouldBlock));

        drop(readers);
        disk.lock().unwrap();
    }
}
