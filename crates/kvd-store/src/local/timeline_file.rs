//! Keeps the timeline of a standalone server's last commit across restarts.
//!
//! A watch can resume at the revision where the server has stopped. Without the file, the server could not check that the watch
//! has seen the same commit under that number. The file is not fsynced: if it is out of date, watches start again.

use std::io::{self, ErrorKind};
use std::path::Path;

use kvd_engine::Engine;
use kvd_types::Revision;

use crate::data_dir::TIMELINES_FILE;

/// Adds the stored timelines to an engine that has just been loaded.
pub(crate) fn load(dir: &Path, engine: &Engine) -> io::Result<()> {
    let text = match std::fs::read_to_string(dir.join(TIMELINES_FILE)) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        read => read?,
    };

    for (after, id) in text.lines().map_while(parse_line) {
        // A later timeline belongs to files that have been replaced.
        if after <= engine.revision() {
            engine.begin_timeline(after, id);
        }
    }
    Ok(())
}

fn parse_line(line: &str) -> Option<(Revision, u32)> {
    let (after, id) = line.split_once(' ')?;
    Some((Revision(after.parse().ok()?), u32::from_str_radix(id, 16).ok()?))
}

/// Stores the timeline of the last commit, and all later ones.
pub(crate) fn save(dir: &Path, engine: &Engine) -> io::Result<()> {
    let timelines = engine.timelines_from(engine.revision());
    let text: String = timelines.0.iter().map(|(after, id)| format!("{after} {id:08x}\n")).collect();

    let path = dir.join(TIMELINES_FILE);
    kvd_journal::make_for_owner(&path, 0o644)?;
    std::fs::write(path, text)
}
