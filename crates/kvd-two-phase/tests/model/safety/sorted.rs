//! Sorted lists, which make states compare equal regardless of insertion order.

pub(super) fn insert<T: Ord>(list: &mut Vec<T>, item: T) {
    list.insert(list.partition_point(|other| *other < item), item);
}

/// Removes one occurrence of `item`. Returns false if there is none.
pub(super) fn take<T: PartialEq>(list: &mut Vec<T>, item: &T) -> bool {
    list.iter().position(|other| other == item).map(|at| list.remove(at)).is_some()
}
