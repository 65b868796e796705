//! Orders and prints the measurements of `kvd-bench maps` and `kvd-bench journal`, which `bench/aims.py` collects.

/// The name of the side that sends pipelines to the engine.
pub(super) const PIPELINED: &str = "kvd, 16 pipelined";
pub(super) const VALUE_BYTES: usize = 64;

/// Returns the measurement order for a round, counted from 1. The order rotates, so that no side is always first.
pub(super) fn in_order<T>(round: u32, sides: &[T]) -> impl Iterator<Item = &T> {
    sides.iter().cycle().skip(round as usize - 1).take(sides.len())
}

/// Prints one round's value of a metric as a line of JSON. The targets in `bench/aims_report.py` use these names.
pub(super) fn record(name: &str, side: &str, value: f64) {
    anstream::println!("{}", serde_json::json!({ "name": name, "side": side, "value": value }));
}
