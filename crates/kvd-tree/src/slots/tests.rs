//! Compares linked arrays with plain arrays of numbers under seeded random operations.

use std::array;
use std::collections::BTreeSet;
use std::sync::{Mutex, mpsc};
use std::thread;

use fastrand::Rng;
use triomphe::Arc;

use super::{SLOTS, Slots};

/// The numbers of the children that have been created and not dropped.
#[derive(Default)]
struct Census {
    living: Mutex<BTreeSet<u64>>,
}

struct Child<'c> {
    number: u64,
    census: &'c Census,
}

impl Drop for Child<'_> {
    fn drop(&mut self) {
        assert!(self.census.living.lock().unwrap().remove(&self.number), "a child was dropped twice");
    }
}

impl Census {
    /// Returns a new child, or sometimes none.
    fn child(&self, rng: &mut Rng) -> Option<Arc<Child<'_>>> {
        let number = (rng.u8(..8) != 0).then(|| rng.u64(..))?;
        assert!(self.living.lock().unwrap().insert(number));
        Some(Arc::new(Child { number, census: self }))
    }

    fn living(&self) -> BTreeSet<u64> {
        self.living.lock().unwrap().clone()
    }
}

fn number_of(child: &Option<Arc<Child<'_>>>) -> Option<u64> {
    child.as_ref().map(|child| child.number)
}

/// An array, and the numbers of the children that it should have.
#[derive(Clone)]
struct Modelled<'c> {
    slots: Slots<Arc<Child<'c>>, Arc<Child<'c>>>,
    numbers: [Option<u64>; SLOTS],
    extra_number: Option<u64>,
}

impl<'c> Modelled<'c> {
    fn new(census: &'c Census, rng: &mut Rng) -> Modelled<'c> {
        let children = array::from_fn(|_| census.child(rng));
        let extra = census.child(rng);
        let numbers = children.each_ref().map(number_of);
        Modelled { numbers, extra_number: number_of(&extra), slots: Slots::new(children, extra) }
    }

    fn successor(&self, census: &'c Census, rng: &mut Rng) -> Modelled<'c> {
        let at = rng.usize(..SLOTS);
        let child = census.child(rng);
        let mut numbers = self.numbers;
        numbers[at] = number_of(&child);
        Modelled { slots: self.slots.replacing(at, child), numbers, extra_number: self.extra_number }
    }

    /// Rotates a range of slots and replaces the first of them. Sometimes it also replaces the extra slot.
    fn edit(&mut self, census: &'c Census, rng: &mut Rng) {
        if rng.u8(..3) == 0 {
            let extra = census.child(rng);
            self.extra_number = number_of(&extra);
            *self.slots.edit_extra() = extra;
        }

        let start = rng.usize(..SLOTS);
        let end = if rng.bool() { start + 1 } else { rng.usize(start + 1..=SLOTS) };
        let children = self.slots.edit(start..end);
        children.rotate_left(1);
        children[0] = census.child(rng);

        self.numbers[start..end].rotate_left(1);
        self.numbers[start] = number_of(&children[0]);
    }

    fn check(&self) {
        assert_eq!(self.slots.each_ref().map(number_of), self.numbers);
        assert_eq!(self.slots.extra().map(|child| child.number), self.extra_number);
    }

    fn all_numbers(&self) -> impl Iterator<Item = u64> {
        self.numbers.into_iter().chain([self.extra_number]).flatten()
    }
}

#[test]
fn children_live_exactly_as_long_as_an_array_has_them() {
    for seed in 0..200 {
        let mut rng = Rng::with_seed(seed);
        let census = Census::default();
        let mut arrays = vec![Modelled::new(&census, &mut rng)];
        for _ in 0..200 {
            let at = [0, arrays.len() - 1, rng.usize(..arrays.len())][rng.usize(..3)];
            match rng.u8(..12) {
                0..2 if arrays.len() > 1 => drop(arrays.remove(at)),
                2..5 if arrays.len() > 1 => arrays.remove(at).slots.dispose(drop),
                5 => arrays[at].edit(&census, &mut rng),
                6 => arrays.push(arrays[at].clone()),
                7 => arrays.push(arrays[at].successor(&census, &mut rng)),
                8 => check_uniqueness(&mut arrays, at, rng.usize(..SLOTS)),
                _ => arrays.push(arrays[arrays.len() - 1].successor(&census, &mut rng)),
            }

            let expected = arrays.iter().flat_map(Modelled::all_numbers).collect();
            assert_eq!(census.living(), expected, "seed {seed}");
            for array in &arrays {
                array.check();
            }
        }

        drop(arrays);
        assert_eq!(census.living(), BTreeSet::new(), "seed {seed}");
    }
}

/// Checks that a child can be edited in place exactly if no other array has it.
fn check_uniqueness(arrays: &mut [Modelled<'_>], array: usize, at: usize) {
    let number = arrays[array].numbers[at];
    let holders = arrays.iter().filter(|other| other.numbers.contains(&number)).count();
    let slots = &mut arrays[array].slots;
    let Some(child) = &slots[at] else { return };

    assert_eq!(child.is_unique() && !slots.is_linked(at), holders == 1);
    assert_eq!(slots.edit_one(at).as_ref().is_some_and(Arc::is_unique), holders == 1);
}

#[test]
fn a_line_of_copies_counts_no_references() {
    let mut rng = Rng::with_seed(1);
    let census = Census::default();
    let mut arrays = vec![Modelled::new(&census, &mut rng)];
    for newest in 0..20 {
        arrays.push(arrays[newest].successor(&census, &mut rng));
    }

    while !arrays.is_empty() {
        assert!(arrays.iter().flat_map(|array| array.slots.iter()).flatten().all(Arc::is_unique));
        arrays.remove(0);
    }
    assert_eq!(census.living(), BTreeSet::new());
}

#[test]
fn threads_can_copy_edit_and_drop_linked_arrays() {
    let census = &Census::default();
    let mut rng = Rng::with_seed(1);
    let mut newest = Modelled::new(census, &mut rng);

    thread::scope(|scope| {
        let start_thread = |seed| {
            let (sender, receiver) = mpsc::sync_channel::<Modelled<'_>>(4);
            scope.spawn(move || {
                let mut rng = Rng::with_seed(seed);
                for mut array in receiver {
                    if rng.bool() {
                        array.edit(census, &mut rng);
                    }
                    array.successor(census, &mut rng).check();
                    array.check();
                }
            });
            sender
        };
        let senders = [2, 3, 4].map(start_thread);

        for _ in 0..20_000 {
            let next = newest.successor(census, &mut rng);
            senders[rng.usize(..senders.len())].send(std::mem::replace(&mut newest, next)).unwrap();
        }
    });

    assert_eq!(census.living(), newest.all_numbers().collect());
}
