//! Commits a batch of imported items.

use kvd_engine::Position;
use kvd_types::{Command, Error, OnFailure, Reply, Set, Transaction, Ttl};
use kvd_wire::rest::body::ImportAnswer;

use super::storage::Storage;

/// Commits set commands in one transaction. Items that have expired since the export, or whose condition fails, are skipped.
/// Returns the counts, and the position that must be visible before they are reported. Call this on a blocking thread.
pub(crate) fn import_batch(
    storage: &Storage,
    mut commands: Vec<Command<'_>>,
    request_bytes: usize,
) -> (Result<ImportAnswer, Error>, Position) {
    // Update the clock first, because a store without TTLs updates it rarely.
    storage.tick();
    let (engine, wall_ms) = (&storage.engine, storage.engine.now().wall_ms());
    commands.retain(|command| !matches!(command, Command::Set(Set { ttl: Ttl::At(at_ms), .. }) if *at_ms <= wall_ms));
    if commands.is_empty() {
        return (Ok(ImportAnswer { revision: engine.revision(), ..ImportAnswer::default() }), Position::NONE);
    }
    let mut worker = engine.worker();
    worker.set_request_bytes(request_bytes);
    // Use a transaction because a multi-set rejects duplicate keys. In an import, the last occurrence of a key wins.
    let transaction = Transaction { checks: Vec::new(), commands, otherwise: None, on_failure: OnFailure::Continue };
    (engine.execute_internal(&mut worker, &Command::Transaction(transaction)).and_then(count), worker.position())
}

fn count(reply: Reply) -> Result<ImportAnswer, Error> {
    let Reply::Transaction { revision, replies, .. } = reply else { unreachable!("unexpected reply to a transaction") };
    let mut counts = ImportAnswer { revision, ..ImportAnswer::default() };
    for reply in replies {
        match reply {
            Ok(Reply::Set { created: true, .. }) => counts.created += 1,
            Ok(_) => counts.replaced += 1,
            Err(Error::PreconditionFailed { .. }) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(counts)
}
