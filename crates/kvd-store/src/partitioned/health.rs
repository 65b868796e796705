//! The health of each partition, from the reports of the partition leaders and the layout.

use kvd_rest::body::HealthAlarm;

use super::node::Node;
use crate::replicated::health::GroupHealth;

const REPLICA_MISSING: &str = "The node does not have a voting replica yet. Nodes copy their replicas one at a time. If this \
                               does not progress, check that the node is running, and read its log.";

impl Node {
    /// Returns the health of every partition. Alarms identify members by node ID, because operators do not know the
    /// member IDs inside a partition's Raft group.
    pub(crate) fn partition_health(&self) -> Vec<GroupHealth> {
        let map = self.map.load_full();
        let addresses = self.addresses();
        let node_at = |address: &str| addresses.iter().find(|(_, other)| *other == address).map(|(id, _)| *id);

        // Use the balanced layout, because the stored layout is updated shortly after a node joins. Until then, the
        // store must not be reported as fully replicated.
        let placement = self.planned_placement();
        let of_partition = |(partition, wanted): (u16, Vec<u64>)| {
            let lead = map.leader_report(partition).map(|(_, lead)| lead);
            let reported = lead.map(|lead| &lead.health);
            let local_alarm = self.replica(partition).and_then(|replica| replica.member.cluster().own_alarm());
            let mut group = GroupHealth::new(reported, local_alarm.as_ref());

            for address in wanted.iter().filter_map(|id| addresses.get(id)) {
                // If a node's data was wiped, the partition's leader still lists its replica, so check the node's own
                // report too.
                let is_gone = map.report(address).is_some_and(|report| !report.replicas.contains_key(&partition));
                let is_missing = lead.is_some_and(|lead| {
                    is_gone || !lead.members.iter().any(|member| member.votes && member.address == *address)
                });
                if is_missing && group.alarms.iter().all(|alarm| alarm.address.as_ref() != Some(address)) {
                    let mut alarm = HealthAlarm::new("replica-missing", REPLICA_MISSING);
                    alarm.address = Some(address.clone());
                    group.alarms.push(alarm);
                }
            }

            for alarm in group.alarms.iter_mut().chain(&mut group.refusals) {
                alarm.partition = Some(partition);
                alarm.member = alarm.address.as_deref().and_then(node_at);
            }
            group
        };
        (0..self.partitions.count()).zip(placement).map(of_partition).collect()
    }
}
