//! Measures the resource usage of an empty node in clusters of one and three nodes. In both cases it holds a replica of
//! every partition.

use serde_json::{Value, json};

use super::Plan;
use super::store::Store;
use crate::usage::{self, CpuUsage};

pub(super) fn measure(store: &mut Store, plan: &Plan) -> anyhow::Result<Value> {
    store.begin(plan.empty_partitions, "", "")?;
    anstream::println!(
        "An empty node with {} partitions, maximum over all nodes:\n\n| nodes | disk (limit 150 MB) | resident \
         memory (limit 100 MB) | idle CPU |\n|---|---|---|---|",
        plan.empty_partitions
    );

    let mut figures = Vec::new();
    for size in [1, 3] {
        store.grow(size)?;
        let idle_percent = CpuUsage::during(&store.group, 2 * plan.window)?.percents.into_iter().fold(0.0, f64::max);
        let (mut disk, mut resident) = (0, 0);
        for machine in &store.group.lab.machines {
            disk = disk.max(usage::disk_bytes(machine)?);
            resident = resident.max(usage::resident_bytes(machine)?);
        }

        anstream::println!(
            "| {size} | {:.1} MB | {:.1} MB | {idle_percent:.1}% |",
            disk as f64 / 1e6,
            resident as f64 / 1e6
        );
        figures.push(
            json!({ "nodes": size, "disk_bytes": disk, "resident_bytes": resident, "idle_percent": idle_percent }),
        );
    }
    anstream::println!();
    Ok(figures.into())
}
