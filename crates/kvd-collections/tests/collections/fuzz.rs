//! Replays malformed and unfitting edits. Set `PROPTEST_CASES` and `PROPTEST_RNG_SEED` for a longer or different run.

use fastrand::Rng;
use kvd_collections::{Collection, Damaged, Draft, Edit, Kind, MemoryAccount, Section, decode};
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::{Index, select};

use crate::model::{Model, Sizes};
use crate::{build, copy_of, drained};

/// Returns a random collection, and valid edits for it.
fn base_and_edits(kind: Kind, seed: u64, account: &MemoryAccount) -> (Collection, Vec<u8>) {
    let mut rng = Rng::with_seed(seed);
    let mut model = Model::default();
    let sizes = Sizes { names: [5, 300][rng.usize(..2)], value_len_max: 40, has_large: false };
    let base = build(kind, account, |draft| {
        for _ in 0..sizes.names {
            model.edit(draft, &mut rng, sizes);
        }
    });

    let mut draft = Draft::after(&base, account);
    for _ in 0..8 {
        model.edit(&mut draft, &mut rng, sizes);
    }
    let edits = draft.finish().1;
    (base, edits)
}

/// Replays each input. An accepted input must leave a collection that can be copied, and no input may leak memory.
fn replay_each(mut base: Collection, inputs: &[Vec<u8>], account: &MemoryAccount) {
    for input in inputs {
        let mut draft = Draft::after(&base, account);
        let bytes = base.node_bytes();
        if draft.replay(input).is_ok() {
            assert!(draft.node_bytes() < bytes + 8_000 + input.len() * 1_500);
            base = draft.finish().0;
        }
    }

    let copy = copy_of(&base, 500, account);
    assert_eq!((&copy, copy.member_bytes()), (&base, base.member_bytes()));

    drop((copy, base));
    assert_eq!(drained(account), 0);
}

fn encoded(edit: Edit<'_>) -> Vec<u8> {
    let mut bytes = Vec::new();
    edit.encode(&mut bytes);
    bytes
}

/// Generates an edit that can be decoded, and that is unlikely to fit.
fn any_edit() -> impl Strategy<Value = Vec<u8>> {
    let number = || prop_oneof![0..4_usize, 0..400_usize, (4 << 30) - 9..(4 << 30) + 9_usize, any::<usize>()];
    let string = || {
        let float = any::<u64>().prop_map(f64::from_bits).boxed().prop_union(select(&[f64::NAN, -0.0][..]).boxed());
        prop_oneof![
            vec(b'0'..=b'9', 0..2),
            vec(any::<u8>(), 0..300),
            float.prop_map(|float| float.to_le_bytes().into())
        ]
    };
    let section = select(&[Section::Members, Section::FieldExpiries, Section::Entries, Section::Metadata][..]);
    (0..6, section, number(), number(), string(), string()).prop_map(|(code, section, rank, count, name, value)| {
        encoded(match code {
            0 => Edit::Remove { section, name: &name },
            1 => Edit::Insert { rank, value: &value },
            2 => Edit::Cut { rank, count },
            3 => Edit::Write { offset: rank, bytes: &value },
            _ => Edit::Put { section, name: &name, value: &value },
        })
    })
}

proptest! {
    #[test]
    fn any_bytes_decode_to_edits_that_can_be_encoded_again(bytes in vec(prop_oneof![any::<u8>(), 0..0x61_u8, 0..3_u8], 0..60)) {
        for edit in decode(&bytes).filter_map(Result::ok) {
            let again = encoded(edit);
            prop_assert_eq!(decode(&again).collect::<Vec<_>>(), [Ok(edit)]);
        }
    }

    #[test]
    fn corrupted_edits_never_panic(
        kind in select(&Kind::ALL[..]),
        seed in any::<u64>(),
        corruptions in vec((vec((any::<Index>(), any::<u8>()), 0..4), any::<Index>()), 10),
    ) {
        let account = MemoryAccount::default();
        let (base, mut edits) = base_and_edits(kind, seed, &account);
        Edit::Event("event").encode(&mut edits);
        let corrupted = |(changes, end): &(Vec<(Index, u8)>, Index)| {
            let mut edits = edits.clone();
                for (at, byte) in changes {
                    *at.get_mut(&mut edits) = *byte;
                }
            edits.truncate(end.index(2 * edits.len()));
            edits
        };
        replay_each(base, &corruptions.iter().map(corrupted).collect::<Vec<_>>(), &account);
    }

    #[test]
    fn unfitting_edits_never_panic(kind in select(&Kind::ALL[..]), seed in any::<u64>(), edits in vec(any_edit(), 12)) {
        let account = MemoryAccount::default();
        replay_each(base_and_edits(kind, seed, &account).0, &edits, &account);
    }
}

#[test]
fn unfitting_edits_are_reported() {
    let put = |section, value| Edit::Put { section, name: b"a", value };
    let nan = f64::NAN.to_le_bytes();
    let negative_zero = (-0.0_f64).to_le_bytes();
    for (kind, edit, reason) in [
        (Kind::List, put(Section::Members, b""), "type"),
        (Kind::Hash, put(Section::Entries, b""), "type"),
        (Kind::Set, Edit::Remove { section: Section::FieldExpiries, name: b"a" }, "type"),
        (Kind::Hash, Edit::Cut { rank: 0, count: 0 }, "type"),
        (Kind::Set, put(Section::Members, b"1"), "value"),
        (Kind::SortedSet, put(Section::Members, b"1"), "8 bytes"),
        (Kind::SortedSet, put(Section::Members, &nan), "NaN"),
        (Kind::SortedSet, put(Section::Members, &negative_zero), "negative zero"),
        (Kind::Hash, put(Section::FieldExpiries, &[0; 8]), "missing field"),
        (Kind::List, Edit::Insert { rank: 1, value: b"" }, "past the end"),
        (Kind::Stream, Edit::Cut { rank: 0, count: 1 }, "past the end"),
        (Kind::PagedString, Edit::Write { offset: 4 << 30, bytes: b"x" }, "4 GiB"),
    ] {
        let result = Draft::new(kind, &MemoryAccount::default()).replay(&encoded(edit));
        assert!(result.is_err_and(|Damaged(text)| text.contains(reason)), "{edit:?} on {kind:?} gave {result:?}");
    }
}
