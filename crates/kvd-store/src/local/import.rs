//! Commits a batch of imported items.

use kvd_engine::{Position, Writer};
use kvd_rest::body::ImportAnswer;
use kvd_rest::import::is_change;
use kvd_types::{Command, Error, Item, Modify, OnFailure, Reply, Rule, Set, Transaction, Ttl};

use super::storage::Storage;

/// Commits consecutive sets in one transaction, and each line of a collection in a transaction of its own. Items that have
/// expired since the export, or whose condition fails, are skipped. Returns the counts, and the position that must be reached
/// before they are reported. Call this on a blocking thread.
pub(crate) fn import_batch(
    storage: &Storage,
    mut commands: Vec<Command<'_>>,
    request_bytes: usize,
    writer: &Writer,
) -> (Result<ImportAnswer, Error>, Position) {
    // Update the clock first, because a store updates it rarely while no expiry is near.
    let _ticking = storage.clock.keep_ticking();
    storage.tick();
    let engine = &storage.engine;
    let wall_ms = storage.engine.now().wall_ms();
    commands.retain(|command| is_change(command) || expiry_of(command).is_none_or(|at_ms| at_ms > wall_ms));

    let mut worker = engine.worker();
    worker.set_request_bytes(request_bytes);
    let mut counts = ImportAnswer { revision: engine.revision(), ..ImportAnswer::default() };
    let mut position = Position::NONE;

    let mut commands = commands.into_iter().peekable();
    while let Some(mut command) = commands.next() {
        if matches!(command, Command::Set(_)) {
            let following = std::iter::from_fn(|| commands.next_if(|next| matches!(next, Command::Set(_))));
            // Use a transaction because a multi-set rejects duplicate keys. In an import, the last occurrence of a key wins.
            let commands = [command].into_iter().chain(following).collect();
            let on_failure = OnFailure::Continue;
            command = Command::Transaction(Transaction {
                checks: Vec::new(),
                commands,
                otherwise: None,
                on_failure,
                encoder: None,
            });
        }

        let result = worker.as_writer(writer.clone(), |worker| engine.execute_internal(worker, &command));
        let counted = count(result, &mut counts);
        position = position.and(worker.position());
        if let Err(error) = counted {
            return (Err(error), position);
        }
    }
    (Ok(counts), position)
}

/// Returns an item's absolute expiry time, if it has one.
fn expiry_of(command: &Command<'_>) -> Option<u64> {
    match command {
        Command::Set(Set { ttl: Ttl::At(at_ms), .. })
        | Command::Modify(Modify { rule: Rule::Expire { ttl: Ttl::At(at_ms), .. }, .. }) => Some(*at_ms),
        Command::Transaction(line) => line.commands.iter().find_map(expiry_of),
        _ => None,
    }
}

fn count(result: Result<Reply, Error>, counts: &mut ImportAnswer) -> Result<(), Error> {
    match result {
        Ok(Reply::Transaction { revision, replies, .. }) => {
            counts.revision = counts.revision.max(revision);
            return replies.into_iter().try_for_each(|reply| count(reply, counts));
        }
        Ok(Reply::Set { created: true, .. }) => counts.created += 1,
        Ok(Reply::Set { .. }) => counts.replaced += 1,
        Ok(Reply::Answered { answer, .. }) => match answer.items().next() {
            Some(Item::Integer(1)) => counts.created += 1,
            Some(Item::Integer(2)) => counts.replaced += 1,
            _ => {}
        },
        Ok(_) | Err(Error::PreconditionFailed { .. }) => {}
        Err(Error::OperationFailed { error, .. }) => return Err(*error),
        // `NotLeader` promises that nothing was done, but the import may have stored earlier items.
        Err(Error::NotLeader) => return Err(Error::OutcomeUnknown),
        Err(error) => return Err(error),
    }
    Ok(())
}
