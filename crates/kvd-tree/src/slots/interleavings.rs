//! Checks with loom that linked arrays can be used concurrently. loom reports leaked references and unordered accesses.

use std::array;

use loom::cell::Cell;
use loom::sync::Arc;
use loom::thread;

use super::Slots;

/// A value whose drop is a write, so that it must be ordered after all reads.
struct Child(Cell<u8>);

impl Drop for Child {
    fn drop(&mut self) {
        assert_ne!(self.0.replace(0), 0, "a child was dropped twice");
    }
}

type Array = Slots<Arc<Child>, Arc<Child>>;

fn child() -> Arc<Child> {
    Arc::new(Child(Cell::new(1)))
}

/// Returns an array with children in its first slot and its extra slot.
fn first_array() -> Array {
    Slots::new(array::from_fn(|at| (at == 0).then(child)), Some(child()))
}

fn read(array: Array) {
    assert_eq!(array[0].as_ref().unwrap().0.get(), 1);
    assert_eq!(array.extra().unwrap().0.get(), 1);
}

/// Changes the first child in place if no other array has it.
fn write(mut array: Array) {
    if let Some(child) = Arc::get_mut(array.edit_one(0).as_mut().unwrap()) {
        child.0.set(2);
    }
}

fn copy(array: Array) {
    let copy = array.replacing(1, None);
    drop(array);
    read(copy);
}

#[test]
fn three_linked_arrays_are_read_written_and_copied() {
    let actions: [fn(Array); 3] = [read, write, copy];
    for choice in 0..27 {
        let [first, second, third] = [1, 3, 9].map(|weight| actions[choice / weight % 3]);
        let mut model = loom::model::Builder::new();
        model.preemption_bound = Some(3);
        model.check(move || {
            let oldest = first_array();
            let middle = oldest.replacing(1, None);
            let newest = middle.replacing(1, None);

            let threads = [thread::spawn(move || first(oldest)), thread::spawn(move || second(middle))];
            third(newest);
            for thread in threads {
                thread.join().unwrap();
            }
        });
    }
}

#[test]
fn two_arrays_in_the_middle_of_a_run_are_dropped() {
    loom::model(|| {
        let oldest = first_array();
        let older = oldest.replacing(1, None);
        let newer = older.replacing(1, None);
        let newest = newer.replacing(1, None);

        let thread = thread::spawn(move || [older, oldest].map(read));
        read(newer);
        write(newest);
        thread.join().unwrap();
    });
}

#[test]
fn two_threads_copy_one_array() {
    loom::model(|| {
        let original = Arc::new(first_array());
        let other = Arc::clone(&original);
        let copy_and_write = |original: Arc<Array>| {
            let copy = original.replacing(1, None);
            drop(original);
            write(copy);
        };

        let thread = thread::spawn(move || copy_and_write(other));
        copy_and_write(original);
        thread.join().unwrap();
    });
}
