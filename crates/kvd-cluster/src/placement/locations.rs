//! The zones and client addresses that members publish as replicated entries.

use std::collections::BTreeMap;

use tokio::sync::watch;

use crate::cluster::Cluster;
use crate::protocol::replicated::{EntryKind, ReplicatedEntries};

impl Cluster {
    /// Returns the zone of each member that has one, by member ID.
    pub fn zones(&self) -> BTreeMap<u64, String> {
        let zone = |address: &str| Some(EntryKind::Zone(address).decode(&self.applier.entries.borrow())?.into_owned());
        self.members().into_iter().filter_map(|member| Some((member.id, zone(&member.address)?))).collect()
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
