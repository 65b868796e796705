//! Compares the commands on bitmaps with a model that reads one bit at a time, for plain and paged strings.

use fastrand::Rng;
use kvd_redis::COMMANDS;
use kvd_types::collections::{Draft, MemoryAccount};
use kvd_types::{Database, Environment, Item, Kind, Limits, Operands, Outcome, ValueRef};

use crate::words;

/// Runs a line whose keys all have the value `string`. Returns the last integer of the reply, and the change.
fn run(line: &str, string: ValueRef) -> (i64, Option<Outcome>) {
    let spec = COMMANDS.iter().find(|spec| line.split(' ').next() == Some(spec.name)).unwrap();
    let arguments = words(line).into_iter().map(Into::into).collect();
    let operation = spec.operation(spec.function().unwrap(), arguments, Database::default()).unwrap();

    let environment = Environment { now_ms: 0, seed: 0, budget: usize::MAX, account: &MemoryAccount::default() };
    let mut operands = Operands::new(&operation.keys, |_| Some(string), environment);
    let answer = operation.run(&mut operands, &Limits::DEFAULT).unwrap();
    let Some(Item::Integer(number)) = answer.items().last() else { panic!("{line} returns no integer") };
    (number, operands.finish().next().map(|(_, outcome)| outcome))
}

fn bit_at(bytes: &[u8], position: usize) -> i64 {
    i64::from(bytes[position / 8] >> (7 - position % 8) & 1)
}

fn check_ranges(rng: &mut Rng, string: ValueRef, bytes: &[u8]) {
    let first = rng.usize(..bytes.len() * 8);
    let last = rng.usize(first..bytes.len() * 8);
    let ones = (first..=last).map(|position| bit_at(bytes, position)).sum::<i64>();
    assert_eq!(run(&format!("bitcount k {first} {last} bit"), string).0, ones);

    for bit in [0, 1] {
        let found = (first..=last).find(|position| bit_at(bytes, *position) == bit);
        assert_eq!(
            run(&format!("bitpos k {bit} {first} {last} bit"), string).0,
            found.map_or(-1, |found| found as i64)
        );
    }
}

fn check_field(rng: &mut Rng, string: ValueRef, bytes: &[u8]) {
    let width = rng.usize(1..=64);
    let end = bytes.len() * 8 - rng.usize(..64);
    let start = end - width;
    let number = rng.i64(..);
    let (old, outcome) = run(&format!("bitfield k set i{width} {start} {number}"), string);
    assert_eq!(old, (start..end).fold(-bit_at(bytes, start), |old, position| old << 1 | bit_at(bytes, position)));

    let mut changed = bytes.to_vec();
    if let Some(Outcome::Range(offset, patch)) = outcome {
        changed[offset..][..patch.len()].copy_from_slice(&patch);
    }
    for position in bytes.len() * 8 - 128..bytes.len() * 8 {
        let is_inside = (start..end).contains(&position);
        let expected = if is_inside { number >> (end - 1 - position) & 1 } else { bit_at(bytes, position) };
        assert_eq!(bit_at(&changed, position), expected);
    }
}

#[test]
fn plain_and_paged_strings_match_the_model() {
    let mut rng = Rng::with_seed(1);
    for round in 0..120 {
        // The longest strings end shortly after their second page.
        let mut bytes = vec![if rng.bool() { 0 } else { 0xff }; [16, 300, 8_072][round % 3]];
        for _ in 0..[0, 2, bytes.len()][rng.usize(..3)] {
            let index = rng.usize(..bytes.len());
            bytes[index] = rng.u8(..);
        }
        let mut draft = Draft::new(Kind::PagedString, &MemoryAccount::default());
        draft.write(0, &bytes);

        for string in [ValueRef::String(&bytes), ValueRef::from(&draft.finish().0)] {
            check_ranges(&mut rng, string, &bytes);
            check_field(&mut rng, string, &bytes);

            let (_, outcome) = run("bitop xor d a b", string);
            assert!(matches!(outcome, Some(Outcome::Overwritten(result, _)) if result == vec![0; bytes.len()]));
        }
    }
}
