//! Deletes all keys with a prefix by scanning them and committing one page at a time. The operation is not atomic:
//! other clients can see a partial result, and keys added during the scan may survive.

use kvd_engine::{Engine, Position, Worker};
use kvd_types::{Command, Delete, Error, Key, List, ListValues, Reply, Revision};

use crate::error::StoreError;

/// The number of keys per commit, small enough not to delay other clients.
const BATCH_KEYS: usize = 1_000;

#[derive(Default)]
pub(crate) struct Deletion {
    pub deleted: u64,
    /// The revision of the last commit, or the revision that was scanned if nothing was deleted.
    pub revision: Revision,
    /// The position that must be visible before the response is sent.
    pub position: Position,
    /// The error that stopped the deletion. It reports how many keys were deleted, so it must not be sent before
    /// `position` is visible.
    pub failure: Option<StoreError>,
}

/// Deletes all keys that start with `prefix`, stopping at the first error. This is slow, so call it on a blocking
/// thread.
pub(crate) fn delete_prefix(engine: &Engine, prefix: &Key<'_>) -> Deletion {
    let mut worker = engine.worker();
    let mut done = Deletion::default();
    loop {
        match scan_and_delete(engine, &mut worker, prefix, &mut done) {
            Ok(()) => return done,
            // The index was reordered. Restart the scan to find the remaining keys.
            Err(Error::StaleCursor) => {}
            Err(error) => {
                let message = format!("after {} keys were deleted: {error}", done.deleted);
                done.failure = Some(StoreError::from(error).explained(message));
                return done;
            }
        }
    }
}

fn scan_and_delete(engine: &Engine, worker: &mut Worker, prefix: &Key<'_>, done: &mut Deletion) -> Result<(), Error> {
    let mut cursor = None;
    loop {
        let list = List { prefix: prefix.borrow(), limit: BATCH_KEYS, cursor, values: ListValues::None };
        let page = match engine.execute(worker, &Command::List(list))? {
            Reply::Page(page) => page,
            other => unreachable!("expected a page in reply to a list: {other:?}"),
        };
        done.revision = done.revision.max(page.revision);
        let deletes: Vec<Delete<'_>> = page.items.into_iter().map(|item| Delete::new(item.key)).collect();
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
        cursor = page.cursor;
        if cursor.is_none() {
            return Ok(());
        }
    }
}
