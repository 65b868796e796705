//! The zones and client addresses that members publish as replicated entries.

use std::collections::BTreeMap;

use tokio::sync::watch;

use crate::cluster::{Cluster, MemberInfo};
use crate::placement::moves::keeps_up;
use crate::protocol::replicated::{EntryKind, ReplicatedEntries};

impl Cluster {
    /// Returns the zone of each member that has one, by member ID.
    pub fn zones(&self) -> BTreeMap<u64, String> {
        let zone = |address: &str| Some(EntryKind::Zone(address).decode(&self.applier.entries.borrow())?.into_owned());
        self.members().into_iter().filter_map(|member| Some((member.id, zone(&member.address)?))).collect()
    }

    /// Returns the listed voters in `zone` that keep up with the log and have no alarm. The list is empty on a follower.
    pub fn healthy_voters_in(&self, zone: &str) -> Vec<MemberInfo> {
        let Some(health) = self.health() else { return Vec::new() };
        let zones = self.zones();

        let mut members = self.members();
        members.retain(|member| zones.get(&member.id).is_some_and(|found| found == zone));
        members.retain(|member| member.is_voter && self.is_listed(&member.address));
        members.retain(|member| member.is_leader || keeps_up(member));
        members.retain(|member| health.alarms.iter().all(|alarm| alarm.member != member.id));
        members
    }

    /// Returns the client addresses that the member at `peer_address` last published. Their format is opaque to this crate.
    pub fn client_addresses(&self, peer_address: &str) -> Option<String> {
        Some(EntryKind::ClientAddresses(peer_address).decode(&self.applier.entries.borrow())?.into_owned())
    }

    /// Returns a receiver that is notified whenever the client addresses of a member may have changed.
    pub fn watch_client_addresses(&self) -> watch::Receiver<ReplicatedEntries> {
        self.applier.entries.subscribe()
    }
}
