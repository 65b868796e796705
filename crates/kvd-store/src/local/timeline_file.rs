//! Keeps the timelines of a standalone server across restarts.
//!
//! Without the file, the server could not check that a watch or a mirror has seen the same commits under their revisions. The
//! file is not fsynced: if it is out of date, their positions count as being from another history.

use std::io::{self, ErrorKind};
use std::path::Path;

use kvd_engine::Engine;
use kvd_types::Revision;

use crate::data_dir::TIMELINES_FILE;

/// Adds the stored timelines to an engine that has just been loaded. `recovered` is the last revision in its files.
pub(crate) fn load(dir: &Path, engine: &Engine, recovered: Revision) -> io::Result<()> {
    let text = match std::fs::read_to_string(dir.join(TIMELINES_FILE)) {
        Err(error) if error.kind() == ErrorKind::NotFound => String::new(),
        read => read?,
    };

    for (after, id) in text.lines().map_while(parse_line) {
        // A later timeline belongs to files that have been replaced.
        if after <= recovered {
            engine.begin_timeline(after, id);
        }
    }

    // The revisions that were skipped after a crash get their own timeline, because lost commits may have had some of them.
    if recovered < engine.revision() {
        engine.begin_timeline(recovered, fastrand::u32(..));
    }
    Ok(())
}

fn parse_line(line: &str) -> Option<(Revision, u32)> {
    let (after, id) = line.split_once(' ')?;
    Some((Revision(after.parse().ok()?), u32::from_str_radix(id, 16).ok()?))
}

/// Stores all timelines that the engine remembers.
pub(crate) fn save(dir: &Path, engine: &Engine) -> io::Result<()> {
    let timelines = engine.timelines_from(Revision(0));
    let text: String = timelines.0.iter().map(|(after, id)| format!("{after} {id:08x}\n")).collect();

    let path = dir.join(TIMELINES_FILE);
    kvd_journal::make_for_owner(&path, 0o644)?;
    std::fs::write(path, text)
}
