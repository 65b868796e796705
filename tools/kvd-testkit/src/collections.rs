//! Operations that make seeded random edits to collections of every type, for tests of storage and replication.

use std::borrow::Cow;

use kvd_types::collections::{Direction, Draft, Kind, Section};
use kvd_types::{Call, Command, Error, Key, Operation, OperationKey};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

/// The expiry time of hash fields. It is too far ahead for any test to reach.
const FIELD_EXPIRY_MS: u64 = 1 << 46;

/// Returns a command that makes `count` random edits to a collection. It first replaces a value of any other type.
pub fn random_edits(key: Key<'static>, kind: Kind, count: u64, seed: u64) -> Command<'static> {
    let arguments = [kind as u64, count, seed].map(|number| Cow::Owned(number.to_le_bytes().to_vec())).to_vec();
    let keys = vec![OperationKey { key, is_written: true }];
    Command::Operation(Operation { function: edit, keys, arguments, adds_data: true, properties: Default::default() })
}

fn edit(call: &mut Call) -> Result<(), Error> {
    let number = |at: usize| u64::from_le_bytes(call.arguments[at][..].try_into().expect("an argument has 8 bytes"));
    let kind = Kind::from_number(number(0) as u8).expect("the first argument is a type");
    let draft = if call.keys.get(0, kind).is_ok() { call.keys.edit(0, kind)? } else { call.keys.replace(0, kind) };

    let mut random = SmallRng::seed_from_u64(number(2));
    for _ in 0..number(1) {
        edit_once(draft, &mut random);
    }
    Ok(())
}

/// Adds or replaces a member three times out of four, and otherwise removes one.
fn edit_once(draft: &mut Draft<'_>, random: &mut SmallRng) {
    let name = u128::from(random.random_range(0..2_000_u32)).to_be_bytes();
    let value = vec![random.random::<u8>(); random.random_range(1..24)];
    let rank = random.random_range(0..=draft.len());
    let removes = rank < draft.len() && random.random_ratio(1, 4);

    match draft.kind() {
        Kind::Hash | Kind::Set if removes => {
            let name = draft.members(rank..rank + 1).next_pair().expect("the rank exists").0.to_vec();
            draft.remove(&name);
        }
        Kind::List | Kind::SortedSet | Kind::Stream if removes => draft.cut(rank..rank + 1),
        Kind::Hash => {
            draft.put(&name, &value);
            draft.set_field_expiry(&name, random.random_ratio(1, 3).then(|| FIELD_EXPIRY_MS + rank as u64));
        }
        Kind::Set => _ = draft.put(&name, &[]),
        Kind::List => draft.insert([0, rank, draft.len()][random.random_range(0..3)], &value),
        Kind::SortedSet => _ = draft.set_score(&name, f64::from(random.random_range(-50..50))),
        Kind::Stream => {
            let last = draft
                .range_in(Section::Entries, 0..draft.len(), Direction::Backward)
                .next_pair()
                .map(|(id, _)| id.to_vec());
            let last = last.map_or(0, |id| u128::from_be_bytes(id.try_into().expect("an ID has 16 bytes")));
            draft.put_in(Section::Entries, &(last + 1).to_be_bytes(), &value);
            draft.put_in(Section::Metadata, &[name[15] % 8], &value);
        }
        Kind::PagedString => draft.write(rank + random.random_range(0..200), &value),
    }
}
