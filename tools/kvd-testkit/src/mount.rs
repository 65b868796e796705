//! Provides private file systems, and processes that obey file permissions even when the tests run as root. If the
//! system does not support these features, the skipped test is reported prominently.

use std::io::{BufRead, BufReader, Read, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

/// Reports a skipped test in a way that the test runner does not capture. Panics if `KVD_TEST_ALL` is set.
pub fn not_tested(what: &str) {
    assert!(std::env::var_os("KVD_TEST_ALL").is_none(), "not tested: {what}");
    // Write to stderr directly, because the test runner captures `eprintln!`. A write error cannot be reported
    // anywhere.
    let _ = writeln!(std::io::stderr(), "\n!! NOT TESTED HERE: {what}\n");
}

/// A small tmpfs that is mounted over a directory in a private mount namespace. It is removed on drop.
#[derive(Debug)]
pub struct Mount {
    /// The process that keeps the namespace alive until its stdin closes.
    keeper: Child,
    at: PathBuf,
    /// The command prefix that enters the mount namespace.
    under: Vec<String>,
}

impl Mount {
    /// Mounts a tmpfs of `megabytes` at `at`. Most systems allow this without root. Otherwise, returns the system's
    /// error message.
    pub fn new(at: &Path, megabytes: u32) -> Result<Mount, String> {
        // Some containers allow only user namespaces, and others allow only root's mount namespaces, so try both.
        let ways: [&[&str]; 2] = [&["--user", "--map-root-user", "--mount"], &["--mount"]];
        let mut refusals = Vec::new();
        for way in ways {
            match Mount::in_namespaces(way, at, megabytes) {
                Ok(mount) => return Ok(mount),
                Err(refusal) => refusals.push(format!("unshare {}: {}", way.join(" "), refusal.trim())),
            }
        }
        Err(refusals.join("; "))
    }

    fn in_namespaces(namespaces: &[&str], at: &Path, megabytes: u32) -> Result<Mount, String> {
        let script = r#"mount -t tmpfs -o "size=$2m,mode=700" none "$1" && echo mounted && exec cat"#;
        let mut command = Command::new("unshare");
        command.args(namespaces).args(["sh", "-c", script, "sh"]).arg(at).arg(megabytes.to_string());
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut keeper = command.spawn().map_err(|error| error.to_string())?;

        let mut line = String::new();
        let stdout = keeper.stdout.take().expect("stdout is piped");
        BufReader::new(stdout).read_line(&mut line).map_err(|error| error.to_string())?;
        if line != "mounted\n" {
            let mut refusal = String::new();
            let mut stderr = keeper.stderr.take().expect("stderr is piped");
            stderr.read_to_string(&mut refusal).map_err(|error| error.to_string())?;
            keeper.wait().map_err(|error| error.to_string())?;
            return Err(refusal);
        }

        let mut under = vec!["nsenter".to_owned(), format!("--target={}", keeper.id()), "--mount".to_owned()];
        if namespaces.contains(&"--user") {
            under.extend(["--user".to_owned(), "--preserve-credentials".to_owned()]);
        }
        Ok(Mount { keeper, at: at.to_owned(), under })
    }

    /// Returns the command prefix that runs a program with this file system mounted.
    pub fn under(&self) -> Vec<String> {
        self.under.clone()
    }

    /// Returns the path through which the test process can access the file system.
    pub fn path(&self) -> PathBuf {
        let root = PathBuf::from(format!("/proc/{}/root", self.keeper.id()));
        root.join(self.at.strip_prefix("/").expect("an absolute path"))
    }

    /// Remounts the file system read-only. Panics if a file is open for writing.
    pub fn make_read_only(&self) {
        let mut command = Command::new(&self.under[0]);
        command.args(&self.under[1..]).args(["mount", "-o", "remount,ro"]).arg(&self.at);
        let mounted = command.output().expect("nsenter can be run");
        assert!(mounted.status.success(), "{}", String::from_utf8_lossy(&mounted.stderr));
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        // The file system is removed when its last process exits. These calls fail only if the process has already
        // exited.
        drop(self.keeper.kill());
        drop(self.keeper.wait());
    }
}

/// Returns a command prefix that drops root's ability to bypass file permissions. Fails if the system does not allow
/// that.
pub fn without_override() -> Result<Vec<String>, String> {
    if !rustix::process::geteuid().is_root() {
        return Ok(Vec::new());
    }

    const CAPABILITIES: &str = "-dac_override,-dac_read_search";
    let under = ["setpriv".to_owned(), format!("--inh-caps={CAPABILITIES}"), format!("--bounding-set={CAPABILITIES}")];
    let dir = tempfile::tempdir().map_err(|error| error.to_string())?;
    let tried = Command::new(&under[0])
        .args(&under[1..])
        .args(["sh", "-c", r#"chmod 500 "$1" && ! touch "$1/file""#, "sh"])
        .arg(dir.path())
        .output()
        .map_err(|error| format!("setpriv: {error}"))?;
    if tried.status.success() { Ok(under.to_vec()) } else { Err(String::from_utf8_lossy(&tried.stderr).into_owned()) }
}
