//! The log directory of one run. It holds a copy of each member's log, which survives a wiped data directory, and
//! `harness.log`, a timeline of the harness's actions.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use kvd_testkit::Machine;

/// How many lines of each file a failed run prints.
const TAIL_LINES: usize = 30;

/// Longer lines are truncated when they are printed.
const LINE_CHARS_MAX: usize = 400;

pub(crate) struct Logs {
    dir: PathBuf,
    timeline: File,
}

impl Logs {
    /// Creates a directory under `parent` whose name starts with `name` and is unique among concurrent runs.
    pub(crate) fn create(parent: &Path, name: &str) -> io::Result<Logs> {
        let dir = std::path::absolute(parent)?.join(format!("{name}-{:06x}", rand::random::<u32>() >> 8));
        fs::create_dir_all(&dir)?;
        let timeline = File::options().append(true).create_new(true).open(dir.join("harness.log"))?;
        Ok(Logs { dir, timeline })
    }

    /// Copies a member's log as it grows, for as long as the machine exists.
    pub(crate) fn follow(&self, machine: &Machine) {
        let copy = self.dir.join(format!("{}.log", machine.address()));
        machine.run(&format!(
            "setsid -f tail -n +1 -F -s 0.2 /var/lib/kvd/kvd.log </dev/null >>'{}' 2>/dev/null",
            copy.display()
        ));
    }

    /// Adds a line to the timeline, with the time of day in UTC as in the members' logs.
    pub(crate) fn note(&self, text: &str) {
        let ms = SystemTime::UNIX_EPOCH.elapsed().map_or(0, |now| now.as_millis()) % 86_400_000;
        let line =
            format!("{:02}:{:02}:{:02}.{:03} {text}\n", ms / 3_600_000, ms / 60_000 % 60, ms / 1_000 % 60, ms % 1_000);
        (&self.timeline).write_all(line.as_bytes()).expect("the timeline is writable");
    }

    /// Returns the last lines of each log file, preceded by the most recent warnings and errors from earlier in that
    /// file.
    pub(crate) fn excerpt(&self) -> io::Result<String> {
        let mut files = fs::read_dir(&self.dir)?.map(|entry| Ok(entry?.path())).collect::<io::Result<Vec<_>>>()?;
        files.sort();

        let mut excerpt = Vec::new();
        for file in files {
            let text = String::from_utf8_lossy(&fs::read(&file)?).into_owned();
            let lines: Vec<_> = text.lines().collect();
            let (earlier, last) = lines.split_at(lines.len().saturating_sub(TAIL_LINES));
            let warnings: Vec<_> =
                earlier.iter().filter(|line| line.contains("WARN") || line.contains("ERROR")).collect();
            let warnings = warnings[warnings.len().saturating_sub(TAIL_LINES / 3)..].iter().copied();

            excerpt.push(format!("==> {} <==", file.display()));
            excerpt.extend(warnings.chain(last).map(|line| line.chars().take(LINE_CHARS_MAX).collect()));
        }

        excerpt.push(format!("The full logs are in {}", self.dir.display()));
        Ok(excerpt.join("\n"))
    }

    /// Deletes the directory after a successful run.
    pub(crate) fn remove(&self) -> io::Result<()> {
        fs::remove_dir_all(&self.dir)
    }
}
