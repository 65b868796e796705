//! Tests the memory account and the sizes of collections.

use std::sync::Barrier;
use std::thread;

use kvd_collections::{Collection, Draft, Kind, MemoryAccount};

use crate::{build, copy_of, drained};

/// Returns a list of 5,000 leaves.
fn large_list(account: &MemoryAccount) -> Collection {
    build(Kind::List, account, |draft| {
        for rank in 0..5_000 {
            draft.insert(rank, &[1; 900]);
        }
    })
}

/// Checks that about 64 nodes of the large list have been freed, and that the others are waiting.
fn assert_freed_a_few(account: &MemoryAccount, before: usize) {
    let allocated = account.allocated_bytes();
    assert!((30_000..90_000).contains(&(before as u64 - allocated)), "{allocated} of {before} bytes remain");
    assert!(account.waiting_bytes() > allocated * 9 / 10 && account.free_some());
}

#[test]
fn dropping_a_large_collection_or_draft_frees_it_in_steps() {
    let account = MemoryAccount::default();
    let list = large_list(&account);
    let bytes = list.node_bytes();
    drop(list);
    assert_freed_a_few(&account, bytes);
    assert_eq!(drained(&account), 0);

    let mut draft = Draft::new(Kind::List, &account);
    for rank in 0..5_000 {
        draft.insert(rank, &[1; 900]);
    }
    drop(draft);
    assert_freed_a_few(&account, bytes);
    assert_eq!(drained(&account), 0);
}

#[test]
fn a_large_cut_is_freed_in_steps() {
    let account = MemoryAccount::default();
    let mut draft = Draft::taking(large_list(&account), &account);
    let bytes = draft.node_bytes();

    draft.cut(3..4_997);
    let list = draft.finish().0;
    assert_freed_a_few(&account, bytes);
    assert_eq!((list.len(), drained(&account)), (6, list.node_bytes()));
}

#[test]
fn a_cut_of_most_of_a_sorted_set_is_freed_in_steps() {
    let account = MemoryAccount::default();
    let name = |number: i32| format!("{number:0100}").into_bytes();
    let mut draft = Draft::new(Kind::SortedSet, &account);
    for number in -20_000..20_000 {
        draft.set_score(&name(number), number.into());
    }
    let bytes = draft.node_bytes();

    draft.cut(2..39_998);
    let set = draft.finish().0;
    assert!(account.allocated_bytes() as usize > bytes / 10 * 9);

    for number in [-20_000, -19_999, 19_998, 19_999] {
        assert_eq!(set.score(&name(number)), Some(number.into()));
    }
    assert_eq!((set.len(), drained(&account)), (4, set.node_bytes()));
}

#[test]
fn the_account_is_exact_when_threads_drop_versions_that_share_nodes() {
    let account = MemoryAccount::default();
    let barrier = Barrier::new(4);
    let mut hash = build(Kind::Hash, &account, |_| {});
    let mut shares: [Vec<Collection>; 4] = Default::default();
    for number in 0..4_000_usize {
        let mut draft = Draft::after(&hash, &account);
        draft.put(&number.to_le_bytes(), &[0; 100]);
        let (next, _) = draft.finish();
        shares[number % 4].push(std::mem::replace(&mut hash, next));
    }

    thread::scope(|scope| {
        for share in shares {
            scope.spawn(|| {
                barrier.wait();
                for version in share {
                    drop(version);
                }
                account.free_some();
            });
        }
    });

    assert_eq!(drained(&account), hash.node_bytes());
}

#[test]
fn a_write_allocates_its_path_and_does_not_copy_a_large_neighbour() {
    let account = MemoryAccount::default();
    let hash = build(Kind::Hash, &account, |draft| {
        for number in 0..20_000_u32 {
            draft.put(&number.to_le_bytes(), &[0; 20]);
        }
        for number in 0..200_u64 {
            draft.put(&number.to_le_bytes(), &[0; 20_000]);
        }
    });

    for number in 19_000..21_000_u32 {
        let mut draft = Draft::after(&hash, &account);
        draft.put(&number.to_le_bytes(), &[1; 21]);
        let _next = draft.finish();
        assert!(account.allocated_bytes() - (hash.node_bytes() as u64) < 8_000);
    }
}

#[test]
fn short_members_need_little_memory() {
    let account = MemoryAccount::default();
    let member = |number: usize| format!("member:{number:07}").into_bytes();
    for (kind, bytes_max) in [(Kind::Hash, 43), (Kind::Set, 26), (Kind::SortedSet, 64), (Kind::List, 18)] {
        let collection = build(kind, &account, |draft| {
            for number in 0..20_000 {
                match kind {
                    Kind::Hash => _ = draft.put(&member(number), &member(number)),
                    Kind::Set => _ = draft.put(&member(number), b""),
                    Kind::SortedSet => _ = draft.set_score(&member(number), (number * 7_919 % 20_000) as f64),
                    _ => draft.insert(0, &member(number)),
                }
            }
        });
        assert!(collection.node_bytes() <= bytes_max * 20_000, "{kind:?} has {} bytes", collection.node_bytes());
    }

    let small = build(Kind::Hash, &account, |draft| {
        for at in 0..8 {
            draft.put(&member(at), &member(at));
        }
    });
    assert_eq!(small.node_bytes(), kvd_tree::allocated_bytes(42 + 8 * 31));
    assert_eq!(small.stored_bytes(), 2 + 8 * 31);
}

#[test]
fn the_packed_form_ends_at_its_limits() {
    let is_packed = |count: u8, name_len: usize, value_len: usize| {
        let put = |draft: &mut Draft<'_>| {
            for at in 0..count {
                draft.put(&vec![at; name_len], &vec![0; value_len]);
            }
        };
        build(Kind::Hash, &MemoryAccount::default(), put).is_packed()
    };

    assert!(is_packed(128, 1, 30) && is_packed(1, 1, 3_999) && is_packed(1, 255, 0));
    assert!(!is_packed(129, 1, 0) && !is_packed(1, 1, 4_000) && !is_packed(1, 256, 0));
}

#[test]
fn the_zeros_before_a_distant_write_need_no_memory() {
    let account = MemoryAccount::default();
    let string = build(Kind::PagedString, &account, |draft| draft.write((4 << 30) - 1, b"x"));
    assert!(string.len() == 4 << 30 && string.node_bytes() < 5_000);
    assert_eq!(string.slices(string.len() - 3..string.len()).collect::<Vec<_>>().concat(), b"\0\0x");
    assert_eq!(copy_of(&string, 100, &account), string);
}

#[test]
#[ignore = "slow: make test-full"]
fn a_string_of_512_megabytes_can_be_written_at_once() {
    let account = MemoryAccount::default();
    let bytes = vec![7; 512 << 20];
    let string = build(Kind::PagedString, &account, |draft| draft.write(0, &bytes));
    assert!(string.len() == bytes.len() && string.node_bytes() < bytes.len() + bytes.len() / 32);
    assert!(string.slices(0..bytes.len()).all(|slice| *slice == bytes[..slice.len()]));

    drop(string);
    assert_eq!(drained(&account), 0);
}
