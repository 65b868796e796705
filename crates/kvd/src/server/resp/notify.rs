//! The current value of `notify-keyspace-events`, which CONFIG SET can change.

use kvd_cluster::Tokens as Agreed;
use kvd_resp::events::Events;
use tracing::error;

use super::channels::Channels;
use super::clients::locked;
use crate::server::memory_settings::COMMENT;

/// The name of the setting in a cluster's replicated settings.
pub(super) const ENTRY_NAME: &str = "setting:resp.notify";

impl Channels {
    pub(super) fn events(&self) -> Events {
        *locked(&self.events)
    }

    /// Applies `notify-keyspace-events` from the cluster's replicated settings, if it is set there.
    pub(in crate::server) fn agree(&self, agreed: &Agreed) {
        let Some(Some(text)) = agreed.get(ENTRY_NAME) else { return };
        match text.trim_start_matches(COMMENT).parse() {
            Ok(events) => *locked(&self.events) = events,
            Err(why) => error!("this version cannot apply the cluster's notify-keyspace-events setting: {why}"),
        }
    }
}
