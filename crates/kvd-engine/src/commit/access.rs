//! The access mode. A client's commit checks the mode under the sequencer lock, and the mode changes under the same lock. Once
//! the store is read-only, [`Engine::newest_position`] therefore covers every commit that an ordinary client will ever make.

use std::sync::Arc;

use kvd_types::ReadOnly;

use crate::commit::sequencer::Writer;
use crate::store::{Engine, Worker};

impl Engine {
    /// Returns the access mode, which is `None` for a read-write store.
    pub fn read_only(&self) -> Option<Arc<ReadOnly>> {
        self.parts().sequencer.enter().read_only_mut().clone()
    }

    /// Changes the access mode for all later commits. The engine does not persist the mode.
    pub fn set_read_only(&self, mode: Option<ReadOnly>) {
        let is_read_only = mode.is_some();
        let mut mode = mode.map(Arc::new);
        // Swap, so that the old mode is freed outside the sequencer lock.
        std::mem::swap(self.parts().sequencer.enter().read_only_mut(), &mut mode);

        // No client can add the members that the blocked clients wait for.
        if is_read_only {
            self.parts().blocked.wake_all();
        }
    }
}

impl Worker {
    /// Calls `work`, and attributes its commits to `writer`.
    pub fn as_writer<R>(&mut self, writer: Writer, work: impl FnOnce(&mut Worker) -> R) -> R {
        let outer = std::mem::replace(&mut self.writer, writer);
        let result = work(self);
        self.writer = outer;
        result
    }
}
