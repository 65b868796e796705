//! `notify-keyspace-events`, the one setting that CONFIG SET changes. A cluster agrees on it as on a token, so it holds on every
//! member. Its entry has a name that no token can have, and a TOML comment as text: an older member finds no token in it, and
//! keeps it.

use kvd_cluster::Tokens as Agreed;
use kvd_wire::resp::error::Refusal;
use kvd_wire::resp::events::Events;
use tracing::error;

use super::channels::Channels;
use super::clients::locked;
use super::connection::Connection;
use super::settings;
use crate::server::door;

const ENTRY_NAME: &str = "setting:resp.notify";
const COMMENT: &str = "#";

impl Channels {
    pub(super) fn events(&self) -> Events {
        *locked(&self.events)
    }

    /// Takes the setting from what the members have agreed on, if it is there.
    pub(in crate::server) fn agree(&self, agreed: &Agreed) {
        let Some(Some(text)) = agreed.get(ENTRY_NAME) else { return };
        match text.trim_start_matches(COMMENT).parse() {
            Ok(events) => *locked(&self.events) = events,
            Err(why) => error!("this version can't follow the cluster's notify-keyspace-events: {why}"),
        }
    }
}

impl Connection<'_> {
    /// The events that a CONFIG SET asks for, if they are others than now.
    fn new_events(&self, pairs: &[(&[u8], &[u8])]) -> Result<Option<Events>, Refusal> {
        let shared = &self.session.shared;
        let events = settings::set(shared, self.enter(&door::Request::Control("config set"))?, pairs)?;
        let events = events.filter(|events| *events != shared.channels.events());
        // Until then the server doesn't know whether it is a member.
        if events.is_some() && !self.session.executor.is_loaded() {
            return Err(kvd_wire::resp::error::LOADING.into());
        }
        Ok(events)
    }

    /// CONFIG SET, where no other member can be asked.
    pub(super) fn configure(&self, pairs: &[(&[u8], &[u8])]) -> Result<(), Refusal> {
        let Some(events) = self.new_events(pairs)? else { return Ok(()) };
        if self.session.shared.member().is_some() {
            return Err(
                "ERR all members have to agree on notify-keyspace-events; send CONFIG SET outside of MULTI".into()
            );
        }
        *locked(&self.session.shared.channels.events) = events;
        Ok(())
    }

    /// CONFIG SET on a member of a cluster.
    pub(super) async fn configure_members(&mut self, pairs: &[(&[u8], &[u8])]) {
        let session = self.session;
        match (self.new_events(pairs), session.shared.member()) {
            (Ok(Some(events)), Some(member)) => match member.change_tokens(entry(events)).await {
                Ok(()) => self.ok(),
                Err(problem) => {
                    self.refuse(&format!("ERR CONFIG SET was not confirmed by the cluster: {}", problem.detail()))
                }
            },
            (Ok(_), _) => self.ok(),
            (Err(refusal), _) => self.refuse(&refusal),
        }
    }
}

fn entry(events: Events) -> Agreed {
    Agreed::from([(ENTRY_NAME.to_owned(), Some(format!("{COMMENT}{events}")))])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tokens::{check_name, parse};

    #[test]
    fn the_entry_is_no_token_and_no_mistake() {
        let (name, text) = entry("KEg$".parse().unwrap()).pop_first().unwrap();
        assert!(check_name(&name).is_err());
        assert_eq!(parse(&text.unwrap()).unwrap(), []);
    }
}
