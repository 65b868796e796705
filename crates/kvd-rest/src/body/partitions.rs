//! The response to `GET /v1/partitions`, and the `revisions` field of cross-partition responses.

use std::collections::BTreeMap;

use kvd_types::Revision;
use serde::{Deserialize, Serialize};

use super::Format;
use super::codec::{InvalidMessage, decode_untracked};

/// Reads the `revisions` field of a response from several partitions. The map is empty if the response has no such
/// field.
///
/// # Errors
/// Fails if the body is not a valid response, or if the field does not map partition numbers to revisions.
#[inline]
pub fn decode_revisions(format: Format, body: &[u8]) -> Result<BTreeMap<u16, Revision>, InvalidMessage> {
    #[derive(Deserialize)]
    struct Response {
        #[serde(default)]
        revisions: BTreeMap<String, u64>,
    }

    let Response { revisions } = decode_untracked(format, body)?;
    let entry = |(partition, revision): (String, u64)| match partition.parse() {
        Ok(partition) => Ok((partition, Revision(revision))),
        Err(_) => {
            Err(InvalidMessage::invalid("#/revisions", format!("expected a partition number, found `{partition}`")))
        }
    };
    revisions.into_iter().map(entry).collect()
}

/// The latest state reported by the nodes. Both lists are empty for a store without partitions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartitionsAnswer {
    /// The nodes, ordered by ID.
    pub nodes: Vec<PartitionNode>,
    /// The partitions, ordered by number.
    pub partitions: Vec<PartitionPlace>,
}

/// A node and the amount of data that it stores.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartitionNode {
    /// The node's member ID in the cluster.
    pub id: u64,
    /// The address at which the other nodes reach this node.
    pub address: String,
    /// Whether the node is reporting its state. If not, its counts are 0.
    pub answers: bool,
    /// Whether the node is being drained. It is removed once its replicas have moved.
    pub is_leaving: bool,
    /// The number of replicas on the node.
    pub replicas: u64,
    /// The number of keys in the node's replicas.
    pub keys: u64,
    /// The total size of the keys and values on the node, in bytes.
    pub bytes: u64,
}

/// The placement and size of a partition. Nodes are identified by member ID.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartitionPlace {
    /// The partition number, starting at 0.
    pub number: u16,
    /// The first and last hash slot of the partition.
    pub slots: [u16; 2],
    /// The epoch that appears in the ETags of the partition's keys.
    pub epoch: String,
    /// The ID of the partition's leader, or `None` if it has no leader.
    pub leader: Option<u64>,
    /// The nodes with a voting replica. If the partition has no leader, these are the nodes that report a replica.
    pub replicas: Vec<u64>,
    /// The desired placement of the replicas. The first node is the preferred leader.
    pub wanted: Vec<u64>,
    /// The partition's latest revision.
    pub revision: u64,
    /// The number of keys in the partition.
    pub keys: u64,
    /// The total size of the partition's keys and values, in bytes.
    pub bytes: u64,
}

impl PartitionPlace {
    /// Returns the number of replicas that still need to be copied.
    pub fn missing(&self) -> usize {
        self.wanted.iter().filter(|node| !self.replicas.contains(node)).count()
    }

    /// Returns whether the replicas and the leader match the desired placement.
    pub fn is_settled(&self) -> bool {
        self.missing() == 0 && self.replicas.len() == self.wanted.len() && self.leader == self.wanted.first().copied()
    }
}
