//! `kvd start`: runs `kvd serve` as a background process and waits, without a timeout, for its startup line. The child
//! daemonizes itself.

use std::fs::File;
use std::io::{BufRead, BufReader, Read, Seek, SeekFrom};
use std::path::Path;
use std::process::{ExitCode, Stdio};
use std::time::Duration;

use anyhow::{Context, bail};
use kvd_config::{ConfigError, Loaded};
use kvd_files::quoted;
use kvd_platform::Process;
use kvd_store::has_data;
use rustix::process::Pid;

use super::{ANOTHER_DIR, Instance, Launch, Ready, check_safeguards, is_from_file, open_log, running};
use crate::{note, print_line, print_warnings, progress, tuning};

/// The maximum number of log bytes shown after a failed start.
const TAIL_BYTES_MAX: u64 = 8 << 10;

/// How long to wait for a killed server to exit. This can be slow, because the kernel frees only a few GB of memory per
/// second.
const EXIT_TIMEOUT: Duration = Duration::from_secs(60);

/// Starts a server with this configuration and returns when it is ready.
pub(crate) fn start(loaded: &Loaded) -> anyhow::Result<ExitCode> {
    check_file_is_readable_again(loaded)?;

    let dir = &loaded.config.data_dir;
    let is_anywhere =
        loaded.config.durability.is_some() && loaded.layers.settings().all(|(name, _)| name != "storage.dir");
    // If the default directory is empty but ./data has a store, the user probably forgot --data-dir. Starting an empty
    // server would look like total data loss.
    if is_anywhere && !has_data(dir) && has_data(Path::new("data")) {
        bail!(
            "there is a store in ./data, but none in {}: add --data-dir ./data to use the existing store, or \
             --data-dir {} to create a new one",
            dir.display(),
            quoted(dir)
        );
    }

    let instance = Instance::create(dir, ANOTHER_DIR)?;
    // In-memory servers can share a directory.
    if let Some(pid) = running_pid(&instance)?
        && loaded.config.durability.is_some()
    {
        bail!(instance.running_message(pid));
    }

    check_safeguards(loaded)?;

    let instance = if loaded.config.durability.is_some() { instance } else { instance.skip_persistent() };
    // Skip `kvd start`. The remaining flags are also valid for `serve`.
    let status = launch(instance, &Launch::of_this_process(2)?)?;

    print_warnings(loaded.config.warnings.iter().cloned());
    print_warnings(kvd_server::certificate_warnings(&loaded.config));
    for hint in tuning::hints(&loaded.config) {
        note(&format!("hint: {hint}"));
    }
    Ok(status)
}

/// Fails if this process has read its settings from a pipe or from standard input, where the server would find nothing.
fn check_file_is_readable_again(loaded: &Loaded) -> Result<(), ConfigError> {
    let has_settings = loaded.layers.settings().any(|(_, setting)| is_from_file(loaded, &setting.origin));
    let is_input = |file: &Path| ["/dev/stdin", "/dev/fd/0", "/proc/self/fd/0"].map(Path::new).contains(&file);

    match &loaded.file {
        Some(file) if has_settings && (!file.is_file() || is_input(file)) => Err(ConfigError::new(format!(
            "a background server cannot read its configuration from {}: name a regular file, or use `kvd serve`",
            file.display()
        ))),
        _ => Ok(()),
    }
}

/// Returns the running server of this instance, if any. First waits for a killed server to finish exiting.
pub(crate) fn running_pid(instance: &Instance) -> anyhow::Result<Option<Pid>> {
    if let Some(pid) = running::holder(instance)?.filter(|pid| kvd_platform::is_exiting(*pid))
        && let Ok(process) = Process::open(pid)
    {
        process.wait_for_exit(EXIT_TIMEOUT, || running::has_released(instance, pid))?;
    }
    running::holder(instance)
}

/// Starts a server as described by `how`, and waits until it is ready. It uses `instance`, or the next free instance.
pub(super) fn launch(mut instance: Instance, how: &Launch) -> anyhow::Result<ExitCode> {
    while running_pid(&instance)?.is_some() {
        instance = instance.next();
    }

    let mut log = open_log(&instance.log_file())?;
    let mut log_start = log.metadata()?.len();
    let mut child = how
        .command(["serve", &format!("--daemon={}", instance.number())])?
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(log.try_clone()?)
        .spawn()
        .context("cannot run the kvd executable")?;

    let stdout = child.stdout.take().expect("stdout is piped");
    let line = startup_line(BufReader::new(stdout)).context("cannot read the new server's output")?;
    if line.ends_with('\n') {
        print_line(line.trim_end())?;
        // Scripts expect a single line on standard output. A JSON line already has the URL in a field.
        if !line.starts_with('{')
            && let Some(url) = Ready::read(&instance)?.and_then(|ready| ready.console)
        {
            note(&format!("web console: {url}"));
        }
        return Ok(ExitCode::SUCCESS);
    }

    let status = child.wait()?;
    let current_log = open_log(&instance.log_file())?;
    if current_log.metadata()?.len() < log_start {
        // The server has rotated its log.
        log = current_log;
        log_start = 0;
    }
    let tail = read_tail(&mut log, log_start).context("cannot read the new server's log")?;
    bail!(
        "the server did not start ({status}); its log, {}, ends with:\n{}",
        instance.log_file().display(),
        tail.trim_end()
    )
}

/// Displays progress lines and returns the first other line. The result lacks a newline if the server exited early.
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

/// Returns the tail of the log, excluding everything before offset `start`.
fn read_tail(log: &mut File, start: u64) -> std::io::Result<String> {
    let length = log.metadata()?.len();
    log.seek(SeekFrom::Start(start.max(length.saturating_sub(TAIL_BYTES_MAX))))?;
    let mut tail = Vec::new();
    log.read_to_end(&mut tail)?;
    Ok(String::from_utf8_lossy(&tail).into_owned())
}
