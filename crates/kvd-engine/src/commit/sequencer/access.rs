//! The access mode as a part of the sequencer's state, and the writers that it distinguishes.

use std::sync::Arc;

use kvd_types::{Error, ReadOnly};

use super::SequencerGuard;

/// The party on whose behalf a worker commits.
#[derive(Clone, Debug, Default)]
pub enum Writer {
    #[default]
    Client,
    /// A client that has sent a writer name.
    Named(Arc<str>),
    /// The store itself, which expires keys, evicts keys and completes decided writes in every mode.
    Store,
}

impl Writer {
    /// Returns the writer for a client's request.
    #[inline]
    pub fn of_client(name: Option<&str>) -> Writer {
        name.map_or(Writer::Client, |name| Writer::Named(name.into()))
    }

    /// Fails unless the access mode admits this writer.
    #[inline]
    pub(crate) fn check(&self, seq: &SequencerGuard<'_>) -> Result<(), Error> {
        match self {
            Writer::Client => seq.check_client(None),
            Writer::Named(name) => seq.check_client(Some(name)),
            Writer::Store => Ok(()),
        }
    }
}

impl SequencerGuard<'_> {
    pub(crate) fn read_only_mut(&mut self) -> &mut Option<Arc<ReadOnly>> {
        &mut self.state.read_only
    }

    /// Fails unless the access mode admits a client with this writer name.
    #[inline]
    fn check_client(&self, writer: Option<&str>) -> Result<(), Error> {
        let mode = self.state.read_only.as_deref();
        if ReadOnly::admits(mode, writer) { Ok(()) } else { Err(ReadOnly::refusal(mode)) }
    }
}
