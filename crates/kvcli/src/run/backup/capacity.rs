//! Checks that a backup fits into a store's memory, before a restore changes the store.

use anyhow::anyhow;
use kvd_backup::MemoryEstimate;
use kvd_client::blocking::Client;
use kvd_types::Partitions;

use crate::exit::{Exit, Failure};
use crate::render;

/// Fails if the server that gets the most data would need more than `limit_bytes`.
pub(super) fn require_fit(client: &Client, estimate: &MemoryEstimate, limit_bytes: u64) -> Result<(), Failure> {
    let needed_bytes = largest_share(client, estimate)?;
    if needed_bytes <= limit_bytes {
        return Ok(());
    }

    let (needed, limit) = (render::bytes(needed_bytes), render::bytes(limit_bytes));
    let error = anyhow!("the backup needs about {needed} of memory on one server, but memory.max is {limit}");
    Err(Failure::new(Exit::Limit, error)
        .hint("raise memory.max on all servers, or add --no-memory-check to try anyway"))
}

/// Returns the memory that the backup needs on the fullest server.
fn largest_share(client: &Client, estimate: &MemoryEstimate) -> Result<u64, Failure> {
    let layout = client.partitions()?;
    let Some(partitions) = Partitions::new(layout.partitions.len() as u16) else { return Ok(estimate.bytes()) };

    let node_bytes = |node: u64| {
        let placed = layout.partitions.iter().filter(|place| place.wanted.contains(&node));
        placed.map(|place| estimate.partition_bytes(partitions, place.number)).sum()
    };
    Ok(layout.nodes.iter().map(|node| node_bytes(node.id)).max().unwrap_or(0))
}
