//! `kvd start`: leaves a server behind in the background. Runs this binary again as `serve` and waits for its startup
//! line, however long it loads; the new process makes itself a daemon. Knows nothing of what the server does.

use std::fs::File;
use std::io::{BufRead, BufReader, Read, Seek, SeekFrom};
use std::path::Path;
use std::process::{ExitCode, Stdio};
use std::time::Duration;

use anyhow::{Context, bail};
use rustix::process::{Pid, PidfdFlags, pidfd_open};

use super::stop::has_ended;
use super::{ANOTHER_DIR, Home, Launch, open_log, pidfile, quoted};
use crate::config::Loaded;
use crate::{note, progress, say, tuning};

/// Of a failed start, so much of the log is shown, in bytes.
const TAIL_BYTES_MAX: u64 = 8 << 10;

/// The system takes back some GB of memory in a second.
const ENDING_MAX: Duration = Duration::from_secs(60);

/// Starts a server with this configuration and returns when it is ready.
pub(crate) fn start(loaded: &Loaded) -> anyhow::Result<ExitCode> {
    let dir = &loaded.config.data_dir;
    let is_anywhere =
        loaded.config.durability.is_some() && loaded.layers.settings().all(|(name, _)| name != "storage.dir");
    // A new store in the place of the one that they know, at the same address, looks as if all data were gone.
    if is_anywhere && !Home::new(dir).has_data() && Home::new(Path::new("data")).has_data() {
        bail!(
            "there is a store in ./data, and none in {} yet: add --data-dir ./data to serve the one, or --data-dir {} to begin \
             another",
            dir.display(),
            quoted(dir)
        );
    }
    let home = Home::create(dir, ANOTHER_DIR)?;
    // What keeps nothing on disk can share a directory.
    if let Some(pid) = running(&home)?.filter(|_| loaded.config.durability.is_some()) {
        bail!(home.running(pid));
    }
    let home = if loaded.config.durability.is_some() { home } else { home.beside_store() };
    // `start` is the first argument and has the flags of `serve`.
    let status = launch(home, &Launch::of_this_process(2)?)?;
    for warning in crate::server::certificate_warnings(&loaded.config) {
        note(&format!("warning: {warning}"));
    }
    for hint in tuning::hints(&loaded.config) {
        note(&format!("hint: {hint}"));
    }
    Ok(status)
}

/// The server of this directory, if one runs. One that was killed is waited for: it may take a while to go.
pub(super) fn running(home: &Home) -> anyhow::Result<Option<Pid>> {
    if let Some(pid) = pidfile::holder(home)?.filter(|pid| pidfile::is_ending(*pid))
        && let Ok(process) = pidfd_open(pid, PidfdFlags::empty())
    {
        has_ended(&process, ENDING_MAX)?;
    }
    pidfile::holder(home)
}

/// Starts a server like this and returns when it is ready. Its files are these, or the next that no other server has.
pub(super) fn launch(mut home: Home, how: &Launch) -> anyhow::Result<ExitCode> {
    while running(&home)?.is_some() {
        home = home.next();
    }
    let mut log = open_log(&home.log_file())?;
    let log_start = log.metadata()?.len();
    let mut child = how
        .command(["serve", &format!("--daemon={}", home.number())])?
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(log.try_clone()?)
        .spawn()
        .context("can't run this binary again")?;
    let stdout = child.stdout.take().expect("stdout is piped");
    let line = startup_line(BufReader::new(stdout)).context("can't read from the new server")?;
    if line.ends_with('\n') {
        say(line.trim_end())?;
        return Ok(ExitCode::SUCCESS);
    }
    let status = child.wait()?;
    let tail = read_tail(&mut log, log_start).context("can't read the new server's log")?;
    bail!("the server did not start ({status}); {} says:\n{}", home.log_file().display(), tail.trim_end())
}

/// The first line that is not about the progress, which is shown meanwhile. Without an end if the server ended before.
fn startup_line(mut stdout: impl BufRead) -> std::io::Result<String> {
    let shown = progress::Line::new();
    loop {
        let mut line = String::new();
        stdout.read_line(&mut line)?;
        match progress::received(&line) {
            Some(text) => shown.show(text),
            None => return Ok(line),
        }
    }
}

/// The end of what was logged from `start` on.
fn read_tail(log: &mut File, start: u64) -> std::io::Result<String> {
    let length = log.metadata()?.len();
    log.seek(SeekFrom::Start(start.max(length.saturating_sub(TAIL_BYTES_MAX))))?;
    let mut tail = Vec::new();
    log.read_to_end(&mut tail)?;
    Ok(String::from_utf8_lossy(&tail).into_owned())
}
