//! Checks that a backup fits into a store's memory, before a restore changes the store.

use anyhow::anyhow;
use kvd_backup::MemoryEstimate;
use kvd_client::blocking::Client;
use kvd_types::Partitions;

use crate::exit::{Exit, Failure};
use crate::render;

/// The least memory that a long import needs for its buffers, without and with partitions.
const IMPORT_BYTES: u64 = 512 << 10;
const PARTITIONED_IMPORT_BYTES: u64 = 2 << 20;

/// Fails if the server that gets the most data would need more than `limit_bytes`.
pub(super) fn require_fit(client: &Client, estimate: &MemoryEstimate, limit_bytes: u64) -> Result<(), Failure> {
    let needed_bytes = largest_share(client, estimate)?;
    if needed_bytes <= limit_bytes {
        return Ok(());
    }

    let needed = render::bytes(needed_bytes);
    let limit = render::bytes(limit_bytes);
    let error = anyhow!("the backup needs about {needed} of memory on one server, but memory.max is {limit}");
    Err(Failure::new(Exit::Limit, error)
        .hint("raise memory.max on all servers, or add --no-memory-check to try anyway"))
}

/// Returns the memory that the backup needs on the fullest server.
fn largest_share(client: &Client, estimate: &MemoryEstimate) -> Result<u64, Failure> {
    let layout = client.partitions()?;
    let Some(partitions) = Partitions::new(layout.partitions.len() as u16) else {
        return Ok(with_buffers(estimate.bytes(), IMPORT_BYTES));
    };

    let node_bytes = |node: u64| {
        let assigned = layout.partitions.iter().filter(|partition| partition.wanted.contains(&node));
        assigned.map(|partition| estimate.partition_bytes(partitions, partition.number)).sum()
    };
    let key_bytes = layout.nodes.iter().map(|node| node_bytes(node.id)).max().unwrap_or(0);
    Ok(with_buffers(key_bytes, PARTITIONED_IMPORT_BYTES))
}

/// Adds the buffers of the import, which a small backup does not fill.
fn with_buffers(key_bytes: u64, buffer_bytes: u64) -> u64 {
    key_bytes + buffer_bytes.min(key_bytes / 4)
}
