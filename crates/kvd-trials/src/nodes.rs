//! The nodes of a store with partitions: which of them hold a partition, and how one leaves and joins again.

use std::time::Duration;

use kvd_client::PartitionsAnswer;

use crate::faults::Group;
use crate::settle::SETTLE;
use crate::time::until;

/// How long a node may take to give its replicas away and to end.
const LEAVE: Duration = Duration::from_secs(90);

/// The machines of a partition.
pub(crate) struct Place {
    pub(crate) leader: Option<usize>,
    pub(crate) replicas: Vec<usize>,
    /// As it stands in ETags.
    pub(crate) epoch: String,
}

impl Group {
    /// The places of all partitions, as the first node knows them.
    ///
    /// # Errors
    /// That node does not answer.
    pub(crate) fn places(&self) -> Result<Vec<Place>, String> {
        let PartitionsAnswer { nodes, partitions } = self.client(0).partitions().map_err(|error| error.to_string())?;
        let at = |id: u64| self.at(&nodes.iter().find(|node| node.id == id)?.address);
        let places = partitions.into_iter().map(|place| Place {
            leader: place.leader.and_then(at),
            replicas: place.replicas.into_iter().filter_map(at).collect(),
            epoch: place.epoch,
        });
        Ok(places.collect())
    }

    /// The machine that leads a partition, if that is known.
    pub(crate) fn leader_of(&self, partition: u16) -> Option<usize> {
        self.places().ok()?.get(usize::from(partition))?.leader
    }

    /// Removes a node, which may be dead, and has its machine join again. `meanwhile` runs while the replicas move away. The
    /// replicas move back after this has returned.
    ///
    /// # Errors
    /// The node has not left, or its server has not ended by itself.
    pub(crate) fn leave_and_join(&self, one: usize, meanwhile: impl FnOnce()) -> Result<(), String> {
        let other = (one + 1) % self.size();
        let number = until(SETTLE, || self.number(one).ok_or_else(|| format!("node {one} is not listed")))?;
        let client = self.client(other);
        let is_out = || {
            let nodes = client.partitions().map_err(|error| error.to_string())?.nodes;
            nodes.iter().find(|node| node.id == number).map_or(Ok(()), |node| Err(format!("{node:?}")))
        };
        // An attempt without an answer may have removed it.
        until(SETTLE, || client.remove_member(number).or_else(|error| is_out().map_err(|_| error.to_string())))
            .map_err(|why| format!("node {one} can't be removed: {why}"))?;
        meanwhile();
        until(LEAVE, is_out).map_err(|why| format!("node {one} has not left: {why}, {:?}", client.partitions()))?;
        let has_ended = || match self.runs(one) {
            true => Err(format!("node {one} was removed, and its server goes on")),
            false => Ok(()),
        };
        until(SETTLE, has_ended)?;
        self.join(one, other);
        Ok(())
    }
}
