//! The data directory as the process side sees it: the names of a server's files there. Knows nothing of what is in them.
//!
//! A store has one server, and its files begin with `kvd`. Servers that keep nothing on disk may share a directory: the files of
//! a second one begin with `kvd-2`.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::fs::{self, File, OpenOptions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use anyhow::{anyhow, bail};
use kvd_files::make_dir;
use kvd_journal::{Error, RealDisk, make_for_owner};
use rustix::fs::{Access, access};
use rustix::process::Pid;

use super::ready::IN_MEMORY;
use super::which::choice;
use super::{Launch, Ready, pidfile};
use crate::config::in_memory_dir;

/// How a server is given another data directory.
pub(crate) const ANOTHER_DIR: &str = "name another by --data-dir";

/// What stands behind the name of a pid file that was removed, where the system names it.
pub(super) const DELETED: &str = " (deleted)";

/// Of a data directory the files of one server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Home {
    dir: PathBuf,
    /// From 1.
    number: u32,
}

impl Home {
    /// Names a directory, which need not exist.
    pub(crate) fn new(dir: &Path) -> Self {
        Home { dir: dir.to_owned(), number: 1 }
    }

    /// The next server's in the same directory.
    pub(super) fn next(&self) -> Home {
        self.numbered(self.number + 1)
    }

    /// That of another server in the same directory.
    pub(crate) fn numbered(&self, number: u32) -> Home {
        Home { dir: self.dir.clone(), number }
    }

    pub(super) fn number(&self) -> u32 {
        self.number
    }

    /// The same by another name of the directory.
    pub(super) fn at(&self, dir: PathBuf) -> Home {
        Home { dir, number: self.number }
    }

    /// Where a server that keeps nothing on disk looks first for free files. Those of a killed store are left to its restart.
    pub(crate) fn beside_store(self) -> Home {
        match Ready::read(&self) {
            Ok(Some(ready)) if ready.policy != IN_MEMORY => self.next(),
            _ => self,
        }
    }

    /// Whether its server keeps nothing on disk.
    pub(super) fn is_in_memory(&self) -> bool {
        match Ready::read(self) {
            Ok(Some(ready)) => ready.policy == IN_MEMORY,
            // Not ready yet: then it is a store that loads, if there is one, and that has the first files.
            _ => self.number > 1 || !self.has_data(),
        }
    }

    /// That of every server which has left files in the directory, and that of the first.
    pub(super) fn all_in(dir: &Path) -> Vec<Home> {
        let entries = fs::read_dir(dir).into_iter().flatten().flatten();
        let numbers = entries.filter_map(|entry| number_in(entry.file_name().to_str()?));
        let numbers: BTreeSet<u32> = numbers.chain([1]).collect();
        numbers.into_iter().map(|number| Home { dir: dir.to_owned(), number }).collect()
    }

    /// That of a pid file.
    pub(super) fn of_pid_file(path: &Path) -> Option<Home> {
        let name = path.file_name()?.to_str()?;
        let name = name.strip_suffix(DELETED).unwrap_or(name);
        let number = name.ends_with(".pid").then(|| number_in(name))??;
        Some(Home { dir: path.parent()?.to_owned(), number })
    }

    /// Makes the directory, for its owner alone, unless it exists; it must be one that this process can use. `or_else` is what
    /// else can be done where it is not.
    pub(crate) fn create(dir: &Path, or_else: &str) -> anyhow::Result<Self> {
        if dir.is_file() {
            bail!("the data directory {} is a file, not a folder; {or_else}", dir.display());
        }
        let made = make_dir(dir, 0o700);
        made.map_err(|error| anyhow!("can't make the data directory {}: {error}; {or_else}", dir.display()))?;
        // Told here, as what it is: else the first file that can't be written would have to tell.
        let usable = access(dir, Access::READ_OK | Access::WRITE_OK | Access::EXEC_OK).map_err(io::Error::from);
        usable.map_err(|error| {
            anyhow!("can't use the data directory {}: {error}; {}, or {or_else}", dir.display(), advice(&error))
        })?;
        Ok(Home::new(dir))
    }

    /// Whether a store is kept there.
    pub(crate) fn has_data(&self) -> bool {
        let names = fs::read_dir(&self.dir).into_iter().flatten().flatten();
        names.into_iter().any(|entry| entry.path().extension().is_some_and(|extension| extension == "journal"))
    }

    pub(crate) fn dir(&self) -> &Path {
        &self.dir
    }

    /// What is said when no server is found by this directory, and how another one is.
    pub(super) fn not_running(&self) -> String {
        let nearby = pidfile::holder(&Home::new(Path::new("data")));
        let in_memory = in_memory_dir().ok().filter(|dir| *dir != self.dir).map(|dir| choice(&Home::all_in(&dir)));
        let beside = choice(&Home::all_in(&self.dir)).unwrap_or_default();
        let beside = if beside.is_empty() { beside } else { format!("others run there, and are found by\n{beside}") };
        let hint = match (nearby, in_memory) {
            _ if self.killed().is_some() => {
                let killed = format!("it was killed: `kvd restart {}` starts it again as it was", self.flags());
                [killed, beside].join("\n").trim_end().to_owned()
            }
            _ if !beside.is_empty() => beside,
            (Ok(Some(pid)), _) => {
                let pid = pid.as_raw_nonzero();
                format!("another (pid {pid}) is running with ./data, and found by --data-dir ./data")
            }
            (_, Some(Ok(servers))) if !servers.is_empty() => {
                format!("these keep nothing on disk, and are found by\n{servers}")
            }
            _ => {
                "one with another directory is found by the --data-dir or --config that it was started with, or by --listen"
                    .to_owned()
            }
        };
        format!("kvd is not running with the data directory {}\n{hint}", self.dir.display())
    }

    /// How the server was started that was killed here, if it was left behind in the background.
    pub(super) fn killed(&self) -> Option<Launch> {
        Ready::read(self).ok()?.filter(|ready| self.is_of(ready))?.launch
    }

    /// Whether this is still the directory that the server was started with: not where it was moved.
    pub(super) fn is_of(&self, ready: &Ready) -> bool {
        fs::canonicalize(&ready.data_dir).ok() == fs::canonicalize(&self.dir).ok()
    }

    /// Whether somebody has removed all files of the server that runs with it, and maybe the directory.
    pub(super) fn is_emptied(&self) -> bool {
        !self.pid_file().exists() && !self.has_data()
    }

    /// A file that somebody has removed or cut, if any, of those that the next start needs. The server that runs has it all.
    pub(super) fn lost_file(&self) -> Option<String> {
        // One that is starting may not have begun yet.
        Ready::read(self).ok()?.filter(|ready| ready.policy != IN_MEMORY)?;
        match kvd_journal::check_files(&RealDisk::open(&self.dir).ok()?) {
            Err(Error::Missing { file, .. } | Error::Damaged { file, .. }) => Some(file),
            // What else may be wrong, the server knows better.
            _ => None,
        }
    }

    /// What is said of the server that runs with it and is not, or not yet, to be asked.
    pub(super) fn running(&self, pid: Pid) -> String {
        let (dir, flags, pid) = (self.dir.display(), self.flags(), pid.as_raw_nonzero());
        if self.is_emptied() {
            return format!(
                "kvd is running (pid {pid}), but its files were removed from {dir}, and only its memory has the data. {}; `kvd \
                 stop --force {flags}` ends it",
                self.export()
            );
        }
        let (state, or_else) = match self.ready_file().exists() {
            true => ("already running", ""),
            false => ("starting", ", unless somebody has removed its kvd.ready"),
        };
        format!("kvd is {state} with the data directory {dir} (pid {pid}){or_else}; `kvd stop {flags}` ends it")
    }

    /// The flags by which a command finds this server.
    pub(super) fn flags(&self) -> String {
        let flags = format!("--data-dir {}", quoted(&self.dir));
        let is_alone = self.number == 1 && Home::all_in(&self.dir).len() == 1;
        let address = Ready::read(self).ok().flatten().and_then(|ready| ready.listen.into_iter().next());
        match address.filter(|_| !is_alone) {
            Some(address) => format!("{flags} --listen {}", quoted(Path::new(&address.to_string()))),
            None => flags,
        }
    }

    /// What saves the data of the server that runs with it.
    pub(super) fn export(&self) -> String {
        let url = Ready::read(self).ok().flatten().map_or("ITS-URL".to_owned(), |ready| ready.url());
        format!("`kvcli --url {url} export --db all -f FILE` saves that for an import into a new store")
    }

    pub(crate) fn pid_file(&self) -> PathBuf {
        self.file("pid")
    }

    pub(crate) fn ready_file(&self) -> PathBuf {
        self.file("ready")
    }

    pub(crate) fn log_file(&self) -> PathBuf {
        self.file("log")
    }

    /// Where the server is asked by whoever may use its files.
    pub(crate) fn socket_file(&self) -> PathBuf {
        self.file("admin.sock")
    }

    fn file(&self, extension: &str) -> PathBuf {
        self.dir.join(match self.number {
            1 => format!("kvd.{extension}"),
            number => format!("kvd-{number}.{extension}"),
        })
    }
}

/// Which server a file belongs to by its name.
fn number_in(name: &str) -> Option<u32> {
    let (name, extension) = name.strip_prefix("kvd")?.split_once('.')?;
    if !["pid", "ready"].contains(&extension) {
        return None;
    }
    if name.is_empty() { Some(1) } else { name.strip_prefix('-')?.parse().ok() }
}

/// A log, to be gone on with; made if it isn't there.
pub(crate) fn open_log(path: &Path) -> anyhow::Result<File> {
    let mut options = OpenOptions::new();
    options.read(true).append(true).create(true).mode(0o600);
    // Not every file system that has become read-only says so before.
    make_for_owner(path, 0o600).and_then(|()| options.open(path)).map_err(|error| {
        anyhow!("can't open the log {}: {error}; {}, or {ANOTHER_DIR}", path.display(), advice(&error))
    })
}

/// A path in a command that people are to type.
pub(crate) fn quoted(path: &Path) -> String {
    let path = path.to_string_lossy();
    // What has a NUL is no path, and can't be typed either.
    shlex::try_quote(&path).unwrap_or(Cow::Borrowed(&path)).into_owned()
}

/// What to do with a file or directory that can't be used.
fn advice(error: &io::Error) -> &'static str {
    match error.kind() {
        ErrorKind::ReadOnlyFilesystem => "mount it for writing",
        ErrorKind::PermissionDenied => "give it to the user that kvd runs as",
        _ => "see to that",
    }
}
