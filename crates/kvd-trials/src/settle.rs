//! Whether a cluster is whole again when all that went wrong is mended.

use std::time::Duration;

use kvd_client::{ClusterMember, PartitionNode, PartitionsAnswer};

use crate::faults::Group;
use crate::systems::Which;
use crate::time::until;

/// How long the members may take to agree again.
pub(crate) const SETTLE: Duration = Duration::from_secs(40);

impl Group {
    /// Waits until all members serve again.
    pub(crate) fn settle(&self) -> Result<(), String> {
        until(SETTLE, || self.is_settled())
            .map_err(|why| format!("the members are not back {} s after all was mended: {why}", SETTLE.as_secs()))
    }

    /// Whether they do now.
    pub(crate) fn is_settled(&self) -> Result<(), String> {
        let mut answers = (0..self.size()).map(|at| match self.which {
            Which::Kvd => self.is_whole(at),
            which => {
                let mut client = which.client(self.lab.machines[at].address());
                let taken = client.set(&[("settled".to_owned(), "1".to_owned())]).remove(0);
                taken.map_err(|failure| format!("{failure:?}"))
            }
        });
        if self.which != Which::Redis {
            return answers.try_for_each(|answer| answer);
        }
        // A replica of Redis takes no writes.
        match answers.flatten().count() {
            1 => Ok(()),
            taken => Err(format!("{taken} members take writes")),
        }
    }

    /// Whether a member serves, and knows of all others that they have everything.
    fn is_whole(&self, at: usize) -> Result<(), String> {
        let client = self.client(at);
        client.ping().map_err(|error| error.to_string())?;
        let cluster = client.cluster().map_err(|error| error.to_string())?;
        if cluster.members.len() != self.lab.machines.len() {
            return Err(format!("member {at} knows {} members", cluster.members.len()));
        }
        if self.setup.partitions.is_some() {
            are_placed(&client.partitions().map_err(|error| error.to_string())?)?;
        }
        let is_here = |member: &ClusterMember| {
            member.role == "leader"
                || member.behind.is_some_and(|behind| behind < 100) && member.heard_ms.is_some_and(|ms| ms < 1_000)
        };
        match cluster.members.iter().find(|member| !is_here(member)) {
            None => Ok(()),
            Some(member) => Err(format!(
                "member {} is {:?} behind, heard of {:?} ms ago",
                member.id, member.behind, member.heard_ms
            )),
        }
    }
}

/// Whether no replica has yet to move.
fn are_placed(PartitionsAnswer { nodes, partitions }: &PartitionsAnswer) -> Result<(), String> {
    let copies = nodes.len().min(3);
    if let Some(place) = partitions.iter().find(|place| !place.is_settled() || place.wanted.len() != copies) {
        return Err(format!("a partition is not in its place: {place:?}"));
    }
    // The layout may not know of a new node yet. An old node may not have deleted a replica yet.
    let all = copies * partitions.len();
    let even = all / nodes.len()..=all.div_ceil(nodes.len());
    let has_its_share = |node: &PartitionNode| {
        let wanted = partitions.iter().filter(|place| place.wanted.contains(&node.id)).count();
        node.answers && !node.is_leaving && node.replicas == wanted as u64 && even.contains(&wanted)
    };
    match nodes.iter().find(|node| !has_its_share(node)) {
        Some(node) => Err(format!("a node does not hold its share of the replicas: {node:?}")),
        None => Ok(()),
    }
}
