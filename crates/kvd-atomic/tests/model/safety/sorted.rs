//! Lists that stay sorted, so that the order of arrival does not tell two equal states apart.

pub(super) fn insert<T: Ord>(list: &mut Vec<T>, item: T) {
    list.insert(list.partition_point(|other| *other < item), item);
}

/// Removes one copy. Returns false if the list has none.
pub(super) fn take<T: PartialEq>(list: &mut Vec<T>, item: &T) -> bool {
    list.iter().position(|other| other == item).map(|at| list.remove(at)).is_some()
}
