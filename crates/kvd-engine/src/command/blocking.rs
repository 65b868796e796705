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

    /// Returns how a blocking operation must wait if it should not run yet, because other clients have been woken for its first
    /// `awaited_keys` keys.
    pub fn wait_behind_others(&self, operation: &Operation<'_>, awaited_keys: usize, kind: Kind) -> Option<Wait> {
        let store = &*self.0;
        let keys = operation.keys.iter().take(awaited_keys).map(|operand| &operand.key);
        if !store.blocked.are_contested(keys, kind) {
            return None;
        }

        // On missing keys, the operation only parses its arguments. If they are invalid, the real run reports the error.
        let environment =
            Environment { now_ms: self.now().wall_ms(), seed: 0, budget: usize::MAX, account: &store.account };
        let mut operands = Operands::new(&operation.keys, |_| None, environment);
        operation.run(&mut operands, &store.limits).ok()?.wait().cloned()
    }
}
