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
    require_at_most("the backup needs", largest_share(client, estimate, &MemoryEstimate::default())?, limit_bytes)
}

/// Like [`require_fit`], for `added` keys that replace only the `deleted` keys. Assumes that all servers use as much memory as
/// the one that `client` contacts.
pub(super) fn require_fit_beside_others(
    client: &Client,
    added: &MemoryEstimate,
    deleted: &MemoryEstimate,
    limit_bytes: u64,
) -> Result<(), Failure> {
    let memory = client.stats()?.memory;
    let stored_bytes = memory.used.saturating_sub(memory.buffers + memory.retired + memory.history);
    let needed_bytes = stored_bytes + largest_share(client, added, deleted)?;
    require_at_most("beside the other keys, the prefix needs a total of", needed_bytes, limit_bytes)
}

fn require_at_most(subject: &str, needed_bytes: u64, limit_bytes: u64) -> Result<(), Failure> {
    if needed_bytes <= limit_bytes {
        return Ok(());
    }

    let needed = render::bytes(needed_bytes);
    let limit = render::bytes(limit_bytes);
    let error = anyhow!("{subject} about {needed} of memory on one server, but memory.max is {limit}");
    Err(Failure::new(Exit::Limit, error)
        .hint("raise memory.max on all servers, or add --no-memory-check to try anyway"))
}

/// Returns the most that any server's memory grows if the `added` keys replace the `deleted` keys.
fn largest_share(client: &Client, added: &MemoryEstimate, deleted: &MemoryEstimate) -> Result<u64, Failure> {
    let layout = client.partitions()?;
    let Some(partitions) = Partitions::new(layout.partitions.len() as u16) else {
        return Ok(with_buffers(added.bytes(), IMPORT_BYTES).saturating_sub(deleted.bytes()));
    };

    let node_bytes = |estimate: &MemoryEstimate, node: u64| -> u64 {
        let assigned = layout.partitions.iter().filter(|partition| partition.wanted.contains(&node));
        assigned.map(|partition| estimate.partition_bytes(partitions, partition.number)).sum()
    };
    let growth_bytes = |node: u64| {
        with_buffers(node_bytes(added, node), PARTITIONED_IMPORT_BYTES).saturating_sub(node_bytes(deleted, node))
    };
    Ok(layout.nodes.iter().map(|node| growth_bytes(node.id)).max().unwrap_or(0))
}

/// Adds the buffers of the import, which a small backup does not fill.
fn with_buffers(key_bytes: u64, buffer_bytes: u64) -> u64 {
    key_bytes + buffer_bytes.min(key_bytes / 4)
}
