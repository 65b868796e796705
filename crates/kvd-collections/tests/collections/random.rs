//! Compares every kind with the model under seeded random edits, on both sides of the packed form.

use fastrand::Rng;
use kvd_collections::{Collection, CollectionRef, Draft, Kind, MemoryAccount};

use crate::model::{Model, Sizes};
use crate::{build, copy_of, drained};

const SIZES: [Sizes; 5] = [
    Sizes { names: 12, value_len_max: 10, has_large: false },
    Sizes { names: 180, value_len_max: 3, has_large: false },
    Sizes { names: 60, value_len_max: 80, has_large: false },
    Sizes { names: 3_000, value_len_max: 30, has_large: true },
    Sizes { names: 2_000, value_len_max: 700, has_large: false },
];

fn exact_copy_of(collection: &Collection, account: &MemoryAccount) -> Collection {
    let pieces: Vec<_> = collection.exact_pieces(300).collect();
    let mut draft = Draft::for_exact_pieces(collection.kind(), &pieces[0], account);
    for piece in &pieces {
        draft.replay(piece).unwrap();
    }
    draft.finish().0
}

fn run(kind: Kind, seed: u64, sizes: Sizes) {
    let mut rng = Rng::with_seed(seed);
    let account = MemoryAccount::default();
    let follower_account = MemoryAccount::default();
    let mut current = build(kind, &account, |_| {});
    let mut follower = build(kind, &follower_account, |_| {});
    let mut model = Model::default();
    let mut old_versions = Vec::new();

    for round in 0..200 {
        if round % 40 == 7 {
            let mut abandoned = Draft::after(&current, &account);
            let mut model = model.clone();
            for _ in 0..50 {
                model.edit(&mut abandoned, &mut rng, sizes);
            }
            model.check(&abandoned, &mut rng);
        }

        // A small base can also be the copy in a record, or a reader's copy of that.
        let record = current.inline_bytes().map(<[u8]>::to_vec);
        let mut draft = match (rng.u8(..4), record.as_deref().map(CollectionRef::inline)) {
            (0, Some(inline)) => Draft::after(inline, &account),
            (1, Some(inline)) => Draft::taking(inline.to_collection(), &account),
            (0 | 2, _) => Draft::after(&current, &account),
            _ => Draft::taking(current, &account),
        };
        let edit_count = [0, 1, 3, sizes.names / 30][rng.usize(..4)];
        for _ in 0..edit_count {
            model.edit(&mut draft, &mut rng, sizes);
        }
        let edits;
        (current, edits) = draft.finish();

        let mut replayed = Draft::taking(follower, &follower_account);
        replayed.replay(&edits).unwrap();
        follower = replayed.finish().0;
        assert_eq!(drained(&follower_account), follower.node_bytes());

        if round % 40 == 39 {
            old_versions.push((current.clone(), model.clone()));
            let copy = copy_of(&current, [0, 300, 1 << 20][rng.usize(..3)], &account);
            assert_eq!((&copy, copy.member_bytes()), (&current, current.member_bytes()));
            assert_eq!((&follower, follower.member_bytes()), (&current, current.member_bytes()));
            assert!(!current.is_packed() || Model::packed_names(&copy) == Model::packed_names(&current));

            let exact = exact_copy_of(&current, &account);
            assert_eq!(exact, current);
            assert_eq!(Model::packed_names(&exact), Model::packed_names(&current));
            assert_eq!(Model::packed_names(&follower), Model::packed_names(&current));
        }
    }

    for (version, model) in old_versions {
        model.check(&version, &mut rng);
    }
    assert_eq!(drained(&account), current.node_bytes());
    drop(current);
    assert_eq!(drained(&account), 0);
}

fn run_all_sizes(kind: Kind) {
    let rounds = if std::env::var_os("KVD_TEST_FULL").is_some() { 20 } else { 2 };
    for (sizes, seed) in SIZES.into_iter().cycle().zip(0..rounds * SIZES.len() as u64) {
        assert!(std::panic::catch_unwind(|| run(kind, seed, sizes)).is_ok(), "seed {seed} failed");
    }
}

#[test]
fn hashes_match_the_model() {
    run_all_sizes(Kind::Hash);
}

#[test]
fn sets_match_the_model() {
    run_all_sizes(Kind::Set);
}

#[test]
fn sorted_sets_match_the_model() {
    run_all_sizes(Kind::SortedSet);
}

#[test]
fn lists_match_the_model() {
    run_all_sizes(Kind::List);
}

#[test]
fn streams_match_the_model() {
    run_all_sizes(Kind::Stream);
}

#[test]
fn paged_strings_match_the_model() {
    run_all_sizes(Kind::PagedString);
}

#[test]
fn a_scan_finds_every_lasting_member_while_others_change_and_the_store_is_replaced() {
    let account = MemoryAccount::default();
    let name = |number: u32| number.to_string().into_bytes();
    let mut set = build(Kind::Set, &account, |draft| {
        for number in 0..2_000 {
            draft.put(&name(number), b"");
        }
    });
    let mut rng = Rng::with_seed(1);
    let mut found = Vec::new();
    let mut cursor = 0;

    loop {
        let ranks;
        (ranks, cursor) = set.scan(cursor, 100);
        let mut pairs = set.members(ranks);
        while let Some((name, _)) = pairs.next_pair() {
            found.push(name.to_vec());
        }
        if cursor == 0 {
            break;
        }

        let mut draft = Draft::taking(copy_of(&set, 1_000, &account), &account);
        for _ in 0..200 {
            draft.remove(&name(rng.u32(1_000..4_000)));
            draft.put(&name(rng.u32(1_000..4_000)), b"");
        }
        set = draft.finish().0;
    }

    found.sort();
    assert!(
        found.is_sorted_by(|name, next| name < next)
            && (0..1_000).all(|number| found.binary_search(&name(number)).is_ok())
    );
    assert_eq!(set.scan(u64::MAX, 10), (set.len()..set.len(), 0));
}
