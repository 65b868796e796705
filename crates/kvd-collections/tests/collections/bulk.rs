//! Compares the functions for many members with single edits and lookups.

use fastrand::Rng;
use kvd_collections::{Collection, Direction, Draft, Kind, MemoryAccount};

use crate::{build, drained};

/// Two names with the same hash.
const COLLIDING: [&str; 2] = ["c70628", "c105159"];

/// Returns distinct names in random order.
fn random_names(rng: &mut Rng, count: usize, padding_max: usize) -> Vec<Vec<u8>> {
    let name = |number: usize| format!("{}{number}", "n".repeat(number * 7_919 % (padding_max + 1))).into_bytes();
    let mut names: Vec<_> = (0..2 * count).map(name).collect();
    rng.shuffle(&mut names);

    names.extend(COLLIDING.iter().filter(|_| rng.u8(..4) > 0).map(|name| name.as_bytes().to_vec()));
    names.into_iter().rev().take(count).collect()
}

fn assert_same_order(filled: &Collection, replayed: &Collection) {
    let all = 0..usize::MAX;
    if filled.kind() == Kind::List {
        return assert!(
            filled.elements(all.clone(), Direction::Forward).eq(replayed.elements(all, Direction::Forward))
        );
    }

    assert!(filled.members(all.clone()).detached().eq(replayed.members(all.clone()).detached()));
    assert!(replayed.members(all.clone()).detached().all(|(name, value)| filled.get(&name) == Some(value)));
    if filled.kind() == Kind::SortedSet {
        for (rank, (name, score)) in replayed.by_score(all, Direction::Forward).detached().enumerate() {
            assert_eq!(filled.rank_by_score(score, &name), rank);
        }
    }
}

#[test]
fn a_filled_collection_equals_the_replay_of_its_edits() {
    let mut rng = Rng::with_seed(1);
    for (count, padding_max) in [(0, 0), (1, 0), (8, 400), (128, 0), (128, 70), (129, 0), (300, 2_000), (3_000, 9)] {
        for kind in [Kind::List, Kind::Set, Kind::SortedSet] {
            let account = MemoryAccount::default();
            let names = random_names(&mut rng, count, padding_max);
            let names = names.iter().map(Vec::as_slice);
            let mut draft = Draft::new(kind, &account);
            match kind {
                Kind::List => draft.fill_list(&names.collect::<Vec<_>>()),
                Kind::Set => draft.fill_set(names),
                _ => draft.fill_sorted_set(names.map(|name| (name, -f64::from(rng.i8(-9..9))))),
            }

            let (filled, edits) = draft.finish();
            assert_eq!((filled.len(), drained(&account)), (count, filled.node_bytes()));

            let replayed = build(kind, &account, |draft| draft.replay(&edits).unwrap());
            assert_eq!((filled.is_packed(), filled.member_bytes()), (replayed.is_packed(), replayed.member_bytes()));
            assert_same_order(&filled, &replayed);
        }
    }
}

#[test]
fn a_finder_agrees_with_single_lookups() {
    let mut rng = Rng::with_seed(1);
    let account = MemoryAccount::default();
    let hashes = [0, 5, 20, 128, 129, 200, 300, 400, 500, 1_500].map(|count| {
        build(Kind::Hash, &account, |draft| {
            for name in random_names(&mut rng, count, 5) {
                draft.put(&name, &name);
            }
        })
    });

    for searched in &hashes {
        for other in &hashes {
            for step in [1, 30] {
                let mut finder = searched.finder(other);
                for (name, _) in other.members(0..other.len()).detached().step_by(step) {
                    assert_eq!(finder.get(&name), searched.get(&name));
                }
            }
        }
    }
}
