//! The zones of the members. They are replicated beside the tokens, under names that no token can have.

use std::collections::BTreeMap;

use crate::cluster::Cluster;
use crate::protocol::control::Tokens;

const NAME_PREFIX: &str = "zone:";

/// Makes a zone a comment in the format of token files, so that older versions ignore it.
const COMMENT: char = '#';

/// Returns the replicated change that puts the member at `address` in a zone, or in none.
pub fn zone_change(address: &str, zone: Option<&str>) -> Tokens {
    Tokens::from([(format!("{NAME_PREFIX}{address}"), zone.map(|zone| format!("{COMMENT}{zone}")))])
}

impl Cluster {
    /// Returns the zone of each member that has one, by member ID.
    pub fn zones(&self) -> BTreeMap<u64, String> {
        let zone =
            |address| Some(self.applier.token(&format!("{NAME_PREFIX}{address}"))?.strip_prefix(COMMENT)?.to_owned());
        self.members().into_iter().filter_map(|member| Some((member.id, zone(member.address)?))).collect()
    }
}
