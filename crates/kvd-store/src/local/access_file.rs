//! Persists the access mode of a standalone server in a file that exists only while the store is read-only.

use std::io::{self, ErrorKind, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use anyhow::Context as _;
use kvd_engine::Engine;
use kvd_files::{AtomicFile, sync_dir};
use kvd_types::ReadOnly;

use crate::data_dir::READ_ONLY_FILE;
use crate::util::locked;

/// The data directory, or `None` for a store in memory. The lock orders concurrent changes.
#[derive(Default)]
pub(crate) struct AccessFile(Mutex<Option<PathBuf>>);

impl AccessFile {
    /// Applies the mode that is stored in `dir` to the engine.
    pub(crate) fn load(dir: &Path, engine: &Engine) -> anyhow::Result<AccessFile> {
        let path = dir.join(READ_ONLY_FILE);
        match std::fs::read(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            read => {
                let bytes = read.with_context(|| format!("cannot read {}", path.display()))?;
                engine.set_read_only(Some(ReadOnly::decode(&String::from_utf8_lossy(&bytes))));
            }
        }
        Ok(AccessFile(Mutex::new(Some(dir.to_owned()))))
    }

    /// Stores the mode durably, and then applies it to the engine. Call this on a blocking thread.
    pub(crate) fn set(&self, engine: &Engine, mode: Option<ReadOnly>) -> io::Result<()> {
        let dir = locked(&self.0);
        if let Some(dir) = &*dir {
            // A power failure must not reopen the store without the last writes of a restore or a mirror.
            if mode.is_none() {
                engine.sync().map_err(io::Error::other)?;
            }

            let path = dir.join(READ_ONLY_FILE);
            match &mode {
                Some(mode) => {
                    let mut file = AtomicFile::new(&path)?;
                    file.write_all(mode.encode().as_bytes())?;
                    file.replace()?;
                }
                None => match std::fs::remove_file(&path) {
                    Err(error) if error.kind() == ErrorKind::NotFound => {}
                    removed => removed?,
                },
            }
            sync_dir(dir)?;
        }

        engine.set_read_only(mode);
        Ok(())
    }
}
