//! The answer to `GET /v1/partitions`: where the replicas of a store with partitions are. Also reads the `revisions` field
//! of responses from several partitions.

use std::collections::BTreeMap;

use kvd_types::Revision;
use serde::{Deserialize, Serialize};

use super::Format;
use super::codec::{InvalidMessage, decode_answer};

/// Reads the `revisions` field of a response from several partitions. The map is empty if the response has no such field.
///
/// # Errors
/// The body is not a valid response, or the field does not map partition numbers to revisions.
pub fn decode_revisions(format: Format, body: &[u8]) -> Result<BTreeMap<u16, Revision>, InvalidMessage> {
    #[derive(Deserialize)]
    struct Response {
        #[serde(default)]
        revisions: BTreeMap<String, u64>,
    }
    let Response { revisions } = decode_answer(format, body)?;
    let entry = |(partition, revision): (String, u64)| match partition.parse() {
        Ok(partition) => Ok((partition, Revision(revision))),
        Err(_) => {
            Err(InvalidMessage::invalid("#/revisions", format!("expected a partition number, found `{partition}`")))
        }
    };
    revisions.into_iter().map(entry).collect()
}

/// What the nodes have reported last. Both lists are empty for a store without partitions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartitionsAnswer {
    /// In the order of their numbers.
    pub nodes: Vec<PartitionNode>,
    /// Likewise.
    pub partitions: Vec<PartitionPlace>,
}

/// A node, and how much it holds.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartitionNode {
    /// Its number as a member of the cluster.
    pub id: u64,
    /// Where the others reach it.
    pub address: String,
    /// Whether it reports. Otherwise its figures are 0.
    pub answers: bool,
    /// It gives its replicas away, and is removed then.
    pub is_leaving: bool,
    /// Replicas that it holds.
    pub replicas: u64,
    /// Keys in them.
    pub keys: u64,
    /// Lengths of these keys and of their values.
    pub bytes: u64,
}

/// A partition. Nodes are named by their numbers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartitionPlace {
    /// From 0.
    pub number: u16,
    /// Its first slot and its last.
    pub slots: [u16; 2],
    /// As it stands in the ETags of its keys.
    pub epoch: String,
    /// The node that leads it; null while none does.
    pub leader: Option<u64>,
    /// The nodes whose replicas vote. Without a leader, those that report one.
    pub replicas: Vec<u64>,
    /// The nodes that are to hold it. The first is to lead.
    pub wanted: Vec<u64>,
    /// Its newest commit.
    pub revision: u64,
    /// Its keys.
    pub keys: u64,
    /// Lengths of these keys and of their values.
    pub bytes: u64,
}

impl PartitionPlace {
    /// Replicas that have yet to be copied.
    pub fn missing(&self) -> usize {
        self.wanted.iter().filter(|node| !self.replicas.contains(node)).count()
    }

    /// Whether its replicas and its leader are where they belong.
    pub fn is_settled(&self) -> bool {
        self.missing() == 0 && self.replicas.len() == self.wanted.len() && self.leader == self.wanted.first().copied()
    }
}
