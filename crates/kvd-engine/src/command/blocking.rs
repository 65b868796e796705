//! The engine's entry points for commands that wait for members.

use kvd_types::{Environment, Key, Kind, Operands, Operation, Wait};

use crate::blocked::BlockedClient;
use crate::store::Engine;

impl Engine {
    /// Queues a client that waits for members of these keys. In each turn, it must run its command as a write or in a
    /// transaction, so that the keys are locked. `group` is the consumer group for which it reads streams.
    pub fn block(&self, keys: Vec<Key<'static>>, kind: Kind, group: Option<Vec<u8>>) -> BlockedClient {
        self.0.blocked.join(keys, kind, group)
    }

    /// Returns whether a new client must wait without running its command, because other clients have been woken for its keys.
    pub fn are_contested<'k>(&self, keys: impl Iterator<Item = &'k Key<'k>>, kind: Kind) -> bool {
        self.0.blocked.are_contested(keys, kind)
    }

    /// Returns how a blocking operation waits when it finds nothing, or `None` if its arguments are invalid.
    pub fn wait_of(&self, operation: &Operation<'_>) -> Option<Wait> {
        let store = &*self.0;

        // On missing keys, the operation only parses its arguments.
        let environment =
            Environment { now_ms: self.now().wall_ms(), seed: 0, budget: usize::MAX, account: &store.account };
        let mut operands = Operands::new(&operation.keys, |_| None, environment);
        operation.run(&mut operands, &store.limits).ok()?.wait().cloned()
    }
}
