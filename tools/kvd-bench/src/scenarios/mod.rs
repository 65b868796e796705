//! The benchmark scenarios, one for each subcommand.

mod engine;
mod eviction;
mod floor;
mod journal;
mod load;
mod maps;

pub(crate) use engine::engine;
pub(crate) use eviction::{Trace, eviction};
pub(crate) use floor::floor;
pub(crate) use journal::journal;
pub(crate) use load::load;
pub(crate) use maps::maps;

/// The name of the side that sends pipelines to the engine.
const PIPELINED: &str = "kvd, 16 pipelined";

/// Prints each round's value of a metric as a line of JSON, for `bench/aims.py`. Its targets use these names.
fn record(name: &str, side: &str, values: impl IntoIterator<Item = f64>) {
    for value in values {
        anstream::println!("{}", serde_json::json!({ "name": name, "side": side, "value": value }));
    }
}
