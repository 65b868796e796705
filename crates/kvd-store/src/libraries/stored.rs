//! Reads and writes the stored libraries: a file on a standalone server, and a replicated entry in a cluster.

use std::io::{self, ErrorKind, Write as _};
use std::path::Path;

use anyhow::Context as _;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use kvd_cluster::{ReplicatedEntries, libraries_in};
use kvd_files::{AtomicFile, sync_dir};

use super::catalog::Catalog;
use crate::data_dir::LIBRARIES_FILE;
use crate::util::unless_missing;

/// Reads the libraries in a standalone server's data directory.
pub fn read_libraries(dir: &Path) -> anyhow::Result<Catalog> {
    let path = dir.join(LIBRARIES_FILE);
    let stored = match std::fs::read(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Catalog::default()),
        read => read.with_context(|| format!("cannot read {}", path.display()))?,
    };

    Catalog::decode(&stored).with_context(|| {
        format!(
            "{} is unusable. To continue without the function libraries, move it away; then load them again or restore a backup",
            path.display()
        )
    })
}

/// Stores the libraries of a standalone server durably. Without libraries, the directory has no such file.
pub fn write_libraries(dir: &Path, catalog: &Catalog) -> io::Result<()> {
    let path = dir.join(LIBRARIES_FILE);
    if catalog.libraries().is_empty() {
        unless_missing(std::fs::remove_file(path))?;
        return sync_dir(dir);
    }

    let mut file = AtomicFile::new(&path)?;
    file.write_all(&catalog.encode())?;
    file.replace()
}

/// Returns the text of the replicated entry.
pub(crate) fn replicated_text(catalog: &Catalog) -> String {
    STANDARD.encode(catalog.encode())
}

/// Returns the libraries in a cluster's replicated entries.
pub fn replicated_libraries(entries: &ReplicatedEntries) -> anyhow::Result<Catalog> {
    let Some((_, text)) = libraries_in(entries) else { return Ok(Catalog::default()) };
    Catalog::decode(&STANDARD.decode(text)?)
}
