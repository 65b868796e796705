//! Deletes all keys with a prefix by listing them and committing one page at a time. The operation is not atomic:
//! other clients can see a partial result, and keys added during the scan may survive.

use kvd_engine::{Engine, Position, Worker, Writer};
use kvd_types::{Command, Delete, Error, Key, List, ListSorted, ListValues, Reply, Revision};

use crate::error::StoreError;

/// The number of keys per commit, small enough not to delay other clients.
const BATCH_KEYS: usize = 1_000;

#[derive(Default)]
pub(crate) struct Deletion {
    pub deleted: u64,
    /// The revision of the last commit, or the revision that was scanned if nothing was deleted.
    pub revision: Revision,
    /// The position that must be reached before the response is sent.
    pub position: Position,
    /// The error that stopped the deletion. It reports how many keys were deleted, so it must not be sent before
    /// `position` is reached.
    pub failure: Option<StoreError>,
}

/// Deletes all keys that start with `prefix`, stopping at the first error. This is slow, so call it on a blocking
/// thread.
pub(crate) fn delete_prefix(engine: &Engine, prefix: &Key<'_>, writer: &Writer) -> Deletion {
    let mut worker = engine.worker();
    let mut done = Deletion::default();
    loop {
        match worker.as_writer(writer.clone(), |worker| scan_and_delete(engine, worker, prefix, &mut done)) {
            Ok(()) => return done,
            // The index was reordered. Restart the scan to find the remaining keys.
            Err(Error::StaleCursor) => {}
            Err(error) => {
                // `NotLeader` promises that nothing was done.
                let error = if error == Error::NotLeader && done.deleted > 0 { Error::OutcomeUnknown } else { error };
                let message = format!("after {} keys were deleted: {error}", done.deleted);
                done.failure = Some(StoreError::from(error).explained(message));
                return done;
            }
        }
    }
}

fn scan_and_delete(engine: &Engine, worker: &mut Worker, prefix: &Key<'_>, done: &mut Deletion) -> Result<(), Error> {
    // Either position alone finds all remaining keys, so each page can use the faster way of listing.
    let (mut cursor, mut after) = (None, None);
    loop {
        let prefix = prefix.borrow();
        let limit = BATCH_KEYS;
        let values = ListValues::None;
        let list = if engine.has_ordered_index(worker, prefix.database(), engine.revision()) {
            Command::ListSorted(ListSorted { prefix, delimiter: None, limit, after: after.take(), rest: None, values })
        } else {
            Command::List(List { prefix, limit, cursor, values })
        };
        let (revision, items, is_last) = match engine.execute(worker, &list)? {
            Reply::Page(page) => {
                cursor = page.cursor;
                (page.revision, page.items, cursor.is_none())
            }
            Reply::SortedPage(page) => {
                after = page.after;
                (page.revision, page.items, after.is_none())
            }
            other => unreachable!("expected a page in reply to a list: {other:?}"),
        };
        done.revision = done.revision.max(revision);

        let deletes: Vec<Delete<'_>> = items.into_iter().map(|item| Delete::new(item.key)).collect();
        if !deletes.is_empty() {
            match engine.execute_internal(worker, &Command::MultiDelete { deletes, require_all: false })? {
                Reply::MultiDeleted { revision, deleted, .. } => {
                    done.deleted += deleted as u64;
                    done.revision = revision;
                    done.position = done.position.and(worker.position());
                }
                other => unreachable!("unexpected reply to a multi-key delete: {other:?}"),
            }
        }

        if is_last {
            // The scan has not seen the keys that other clients have deleted, although the journal may lack those commits.
            if engine.is_ahead_of_journal() {
                done.position = engine.newest_position();
            }
            return Ok(());
        }
    }
}
