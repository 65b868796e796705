//! Measures how many keys fit into clusters of different sizes, with the same memory limit on each node.

use std::time::Duration;

use serde::Serialize;
use serde_json::Value;

use super::store::{self, Store};
use super::{Plan, by_doubling};
use crate::time::pass;
use crate::usage;

const VALUE_BYTES: usize = 1_000;

/// The number of keys written at a time across all partitions, which is the resolution of the result.
const CHUNK: u64 = 480;

/// The time that the nodes need to recompute each replica's share of the memory limit. Nodes report their status twice
/// a second.
const SHARING: Duration = Duration::from_millis(1_500);

#[derive(Serialize)]
struct Figure {
    nodes: usize,
    keys: usize,
    /// The highest resident memory of any node.
    resident_bytes: u64,
}

pub(super) fn measure(store: &mut Store, plan: &Plan) -> anyhow::Result<Value> {
    let mut figures = Vec::new();
    for size in &plan.sizes {
        store.begin(plan.partitions, "", &format!("--max-memory {}MiB", plan.memory_mib))?;
        store.grow(*size)?;
        pass(SHARING);

        let client = store.group.client(0);
        let mut keys = 0;
        for numbers in (0..).flat_map(|chunk| store.split(chunk * CHUNK..(chunk + 1) * CHUNK).into_values()) {
            match store::set(&client, &numbers, VALUE_BYTES) {
                Err(error) if error.code() == Some("memory-full") => break,
                written => written?,
            }
            keys += numbers.len();
        }

        let mut resident = store.group.lab.machines.iter().map(usage::resident_bytes);
        let resident_bytes = resident.try_fold(0, |max, bytes| bytes.map(|bytes| bytes.max(max)))?;
        figures.push(Figure { nodes: *size, keys, resident_bytes });
    }

    anstream::println!(
        "{} partitions, --max-memory {}MiB for each node, values of {VALUE_BYTES} bytes:\n\n| nodes | keys until \
         memory is full | growth per doubling | resident memory of a node |\n|---|---|---|---|",
        plan.partitions,
        plan.memory_mib
    );
    for (at, Figure { nodes, keys, resident_bytes }) in figures.iter().enumerate() {
        let growth = by_doubling(&plan.sizes, at, |at| figures[at].keys as f64);
        anstream::println!("| {nodes} | {keys} | {growth} | {} MB |", resident_bytes / 1_000_000);
    }
    anstream::println!();
    Ok(serde_json::to_value(figures)?)
}
