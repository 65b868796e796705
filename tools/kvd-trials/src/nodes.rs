//! Membership operations: finding a partition's replicas, transferring leadership, and removing and rejoining a member.

use kvd_client::PartitionsAnswer;

use crate::group::Group;
use crate::settle::SETTLE;
use crate::time::until;

/// The machines that hold a partition.
pub(crate) struct Placement {
    pub(crate) leader: Option<usize>,
    pub(crate) replicas: Vec<usize>,
    /// The partition's epoch, as it appears in ETags.
    pub(crate) epoch: String,
}

impl Group {
    /// Returns the placement of every partition according to the first node.
    pub(crate) fn placements(&self) -> Result<Vec<Placement>, String> {
        let PartitionsAnswer { nodes, partitions } = self.client(0).partitions().map_err(|error| error.to_string())?;
        let at = |id: u64| self.at(&nodes.iter().find(|node| node.id == id)?.address);
        let placements = partitions.into_iter().map(|placement| Placement {
            leader: placement.leader.and_then(at),
            replicas: placement.replicas.into_iter().filter_map(at).collect(),
            epoch: placement.epoch,
        });
        Ok(placements.collect())
    }

    /// Waits until a partition has a leader, and returns the leader and the followers.
    pub(crate) fn roles(&self, partition: usize) -> Result<(usize, Vec<usize>), String> {
        until(SETTLE, || {
            let (leader, mut replicas) = if self.setup.partitions.is_some() {
                let placement = self.placements()?.swap_remove(partition);
                (placement.leader, placement.replicas)
            } else {
                (self.leader(), self.except(&[]))
            };
            let leader = leader.ok_or_else(|| format!("partition {partition} has no leader"))?;
            replicas.retain(|at| *at != leader);
            Ok((leader, replicas))
        })
    }

    /// Waits until a machine is listed, and returns its member ID.
    pub(crate) fn listed_id(&self, at: usize) -> Result<u64, String> {
        until(SETTLE, || self.member_id(at)?.ok_or_else(|| format!("{} is not listed as a member", self.name(at))))
    }

    /// Transfers leadership to a member.
    pub(crate) fn lead(&self, at: usize) -> Result<(), String> {
        let id = self.listed_id(at)?;
        self.lab.note(at, "member lead");
        until(SETTLE, || self.client((at + 1) % self.size()).lead(id).map_err(|error| error.to_string()))
            .map_err(|why| format!("cannot transfer leadership to {}: {why}", self.name(at)))
    }

    /// Removes a member, which may be dead, and joins its machine again with an empty directory. With partitions, `meanwhile`
    /// runs while the replicas move away, and the replicas move back after this function returns.
    pub(crate) fn leave_and_join(
        &self,
        at: usize,
        meanwhile: impl FnOnce() -> Result<(), String>,
    ) -> Result<(), String> {
        let other = (at + 1) % self.size();
        let id = self.listed_id(at)?;
        let name = self.name(at);
        if self.setup.partitions.is_none() && self.leader() == Some(at) {
            self.lead(other)?;
        }

        let client = self.client(other);
        let is_removed = || self.member_id(at)?.map_or(Ok(()), |id| Err(format!("member {id} is still listed")));
        self.lab.note(at, "member remove");
        // A removal request that timed out may still have succeeded, so check the member list after an error.
        until(SETTLE, || client.remove_member(id).or_else(|error| is_removed().map_err(|_| error.to_string())))
            .map_err(|why| format!("cannot remove {name}: {why}"))?;

        meanwhile()?;
        until(2 * self.recovery_limit(), is_removed).map_err(|why| format!("{name} has not left: {why}"))?;

        if self.setup.partitions.is_none() {
            self.kill(at);
        }
        self.wait_for_exit(at)?;
        self.join(at, other)
    }
}
