//! Tests of the public interface.

mod bulk;
mod format;
mod fuzz;
mod memory;
mod model;
mod random;

use kvd_collections::{Collection, Draft, Kind, MemoryAccount};

fn build(kind: Kind, account: &MemoryAccount, edit: impl FnOnce(&mut Draft<'_>)) -> Collection {
    let mut draft = Draft::new(kind, account);
    edit(&mut draft);
    draft.finish().0
}

/// Builds a copy from the collection's pieces.
fn copy_of(collection: &Collection, piece_bytes: usize, account: &MemoryAccount) -> Collection {
    let pieces: Vec<_> = collection.pieces(piece_bytes).collect();
    assert!(!pieces.is_empty() && pieces.iter().map(Vec::len).sum::<usize>() <= collection.encoded_bytes_max());
    build(collection.kind(), account, |draft| {
        for piece in &pieces {
            draft.replay(piece).unwrap();
        }
    })
}

/// Frees all waiting nodes, and returns the bytes that remain allocated.
fn drained(account: &MemoryAccount) -> usize {
    while account.free_some() {}
    assert_eq!(account.waiting_bytes(), 0);
    account.allocated_bytes() as usize
}
