//! Generates manual pages from clap command definitions.

use std::io;
use std::path::Path;
use std::time::{Duration, SystemTime};

use clap::Command;
use clap_mangen::Man;

use crate::atomic_file::fill;

/// Writes one manual page per command of `program` into `directory`. The pages carry the current date, or
/// `SOURCE_DATE_EPOCH` if it is set for a reproducible build.
pub fn write_manual(program: Command, directory: &Path) -> io::Result<()> {
    let build_time = std::env::var("SOURCE_DATE_EPOCH").ok().and_then(|seconds| seconds.parse().ok());
    let build_time = build_time.and_then(|seconds| SystemTime::UNIX_EPOCH.checked_add(Duration::from_secs(seconds)));

    let mut program = program.disable_help_subcommand(true);
    program.build();
    let about = About {
        date: day(build_time.unwrap_or_else(SystemTime::now)),
        source: format!("{} {}", program.get_name(), program.get_version().unwrap_or_default()),
        manual: format!("{} manual", program.get_name()),
    };
    fill(directory, |staging| about.write(program, staging))
}

/// The header and footer fields of every page.
struct About {
    date: String,
    source: String,
    manual: String,
}

impl About {
    fn write(&self, command: Command, directory: &Path) -> io::Result<()> {
        for subcommand in command.get_subcommands().filter(|subcommand| !subcommand.is_hide_set()) {
            self.write(subcommand.clone(), directory)?;
        }
        let page = Man::new(command).date(&self.date).source(&self.source).manual(&self.manual);
        page.generate_to(directory).map(drop)
    }
}

/// Formats a date as YYYY-MM-DD.
fn day(time: SystemTime) -> String {
    let time = humantime::format_rfc3339_seconds(time).to_string();
    time.split('T').next().unwrap_or_default().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_include_date_and_version() {
        let dir = tempfile::tempdir().unwrap();
        let program = Command::new("kv").version("1.2.3").subcommand(Command::new("get"));
        let today = day(SystemTime::now());

        write_manual(program, dir.path()).unwrap();

        for (page, title) in [("kv.1", "kv"), ("kv-get.1", "kv-get")] {
            let text = std::fs::read_to_string(dir.path().join(page)).unwrap();
            let days = [today.clone(), day(SystemTime::now())];
            let is_titled = |day: &String| text.contains(&format!(".TH {title} 1 {day} \"kv 1.2.3\" \"kv manual\"\n"));
            assert!(days.iter().any(is_titled), "{text}");
        }
        assert_eq!(day(SystemTime::UNIX_EPOCH), "1970-01-01");
    }
}
