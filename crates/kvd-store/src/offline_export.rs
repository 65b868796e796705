//! Writes the keys of stores that no server is running as one export of all databases.

use std::io::{self, Write};

use kvd_engine::{Buffers, Engine, Waiter};
use kvd_rest::body::Format;
use kvd_rest::export::{Export, ExportEncoder};
use kvd_types::Key;

use crate::local::export::{Continuation, Exporter};

/// The approximate size of each write to the file.
const WRITE_BYTES: usize = 1 << 20;

/// An export that is being written.
pub struct OfflineExport {
    export: Export<'static>,
    is_partitioned: bool,
    /// The encoder, or `None` before the header is written.
    encoder: Option<ExportEncoder>,
    keys: u64,
}

impl OfflineExport {
    /// Starts an export of the keys with `prefix`. Only the export of a partitioned store may have several stores.
    pub fn new(prefix: Key<'static>, is_partitioned: bool) -> OfflineExport {
        let export = Export { prefix, all_databases: true, sorted: false, format: Format::Json, libraries: None };
        OfflineExport { export, is_partitioned, encoder: None, keys: 0 }
    }

    /// Writes the keys of a store. `progress` receives the number of keys in the export so far.
    pub fn add(&mut self, engine: &Engine, to: &mut dyn Write, progress: &mut dyn FnMut(u64)) -> anyhow::Result<()> {
        let mut exporter = Exporter::new(engine, engine.view()?, self.export.clone(), &Buffers::default());
        let waiter = Waiter::default();
        let mut text = Vec::new();
        let mut previous = None;

        let encoder = self.encoder.get_or_insert_with(|| {
            // Partitions share no revision, so their header is that of a sorted export, which has none. Any later
            // partition may have collections.
            let header = Export { sorted: self.is_partitioned, ..self.export.clone() };
            ExportEncoder::begin(&header, engine.revision(), self.is_partitioned || exporter.has_collections, &mut text)
        });

        loop {
            let (records, continuation) = exporter.records(WRITE_BYTES, usize::MAX, &waiter.awaited())?;
            for (key, record) in records {
                let starts_key = previous.as_ref() != Some(&key);
                encoder.add(record, starts_key, &mut text);
                self.keys += u64::from(starts_key);
                previous = Some(key);
            }

            to.write_all(&std::mem::take(&mut text))?;
            progress(self.keys);
            if matches!(continuation, Continuation::End) {
                return Ok(());
            }
        }
    }

    /// Writes the trailer, and returns the number of keys. Panics if no store was added.
    pub fn finish(self, to: &mut dyn Write) -> io::Result<u64> {
        let mut text = Vec::new();
        self.encoder.expect("a store was added").end(&mut text);
        to.write_all(&text).map(|()| self.keys)
    }
}
