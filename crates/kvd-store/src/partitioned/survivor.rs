//! Creates a new partitioned store from the data directory of one surviving node.

use std::path::Path;
use std::sync::Arc;

use anyhow::Context as _;
use kvd_cluster::Peer;
use kvd_config::Config;
use kvd_engine::Buffers;
use kvd_journal::{Disk, RealDisk};
use kvd_types::Partitions;

use super::directory::{create, is_replica_complete, path, settings};
use crate::context::replica_epoch;
use crate::damage::explain_damage;
use crate::data_dir::PARTITIONS_DIR;
use crate::local::settings::engine_config;
use crate::offline::open_restored;
use crate::util::wall_ms;

/// The result of [`recover_node`].
pub struct RecoveredNode {
    pub partitions: Partitions,
    pub keys: u64,
    /// The partitions of which the survivor had no replica. They are empty in the new store.
    pub missing: Vec<u16>,
}

/// Creates the first node of a new store in the configured data directory, from the node in `from`. The new node has the cluster
/// address `address`, and the only replica of every partition.
pub fn recover_node(config: &Config, from: &Path, address: &str) -> anyhow::Result<RecoveredNode> {
    let in_node = || format!("the data in {}", from.display());
    let old_node = open_restored(from).map_err(|error| explain_damage(error, from)).with_context(in_node)?;
    let partitions = kvd_cluster::partitions_of(&old_node).map_err(|error| explain_damage(error, from));
    let partitions =
        partitions.with_context(in_node)?.context("the directory does not belong to a partitioned store")?;

    let buffers = Buffers::default();
    let epoch = engine_config(config, &buffers)?.epoch;
    let peer = Peer { address: address.to_owned() };
    let mut recovered = RecoveredNode { partitions, keys: 0, missing: Vec::new() };

    for partition in 0..partitions.count() {
        let old_path = from.join(PARTITIONS_DIR).join(partition.to_string());
        let new = create(&path(config, partition))?;
        let (engine, options) = settings(config, partitions, replica_epoch(epoch, partition), &buffers)?;

        if !is_replica_complete(&old_path)? {
            kvd_cluster::bootstrap(&new, engine, options, peer.clone(), wall_ms())?;
            recovered.missing.push(partition);
            continue;
        }

        let replica = open_restored(&old_path)
            .and_then(|old| kvd_cluster::recover(&old, &new, engine, options, peer.clone(), wall_ms()))
            .map_err(|error| explain_damage(error, &old_path));
        let advice = || format!("the replica in {} (move it away to recover the other partitions)", old_path.display());
        recovered.keys += replica.with_context(advice)?.keys;
    }

    // The node group comes last, so that an interrupted command can be repeated.
    let new_node: Arc<dyn Disk> = Arc::new(RealDisk::open(&config.data_dir)?);
    let (engine, options) = settings(config, partitions, epoch, &buffers)?;
    let nodes = kvd_cluster::recover(&old_node, &new_node, engine, options, peer, wall_ms());
    nodes.map_err(|error| explain_damage(error, from)).with_context(in_node)?;
    Ok(recovered)
}
