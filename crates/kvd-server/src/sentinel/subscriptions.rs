//! The subscriptions of a Sentinel client, and the messages that announce a new leader.

use std::collections::BTreeSet;

use kvd_redis::{Naming, glob};
use kvd_resp::encode::Output;
use kvd_resp::error::RespError;
use kvd_store::Located;

/// The maximum number of channels and patterns of one connection. Redis Sentinel has about 50 channels.
const SUBSCRIPTIONS_MAX: usize = 64;

/// The maximum length of a channel or pattern.
const NAME_BYTES_MAX: usize = 128;

#[derive(Default)]
pub(super) struct Subscriptions {
    channels: BTreeSet<Vec<u8>>,
    patterns: BTreeSet<Vec<u8>>,
}

impl Subscriptions {
    pub(super) fn is_empty(&self) -> bool {
        self.count() == 0
    }

    /// Executes SUBSCRIBE or PSUBSCRIBE. Adds none of the names if they would exceed a limit.
    pub(super) fn add(&mut self, output: &mut Output, naming: Naming, names: &[&[u8]]) -> Result<(), RespError> {
        let current = self.names_mut(naming);
        let added: BTreeSet<_> = names.iter().filter(|name| !current.contains(**name)).collect();
        if self.count() + added.len() > SUBSCRIPTIONS_MAX || names.iter().any(|name| name.len() > NAME_BYTES_MAX) {
            let limits = format!("{SUBSCRIPTIONS_MAX} channels and patterns of up to {NAME_BYTES_MAX} bytes");
            return Err(format!("ERR a connection to the Sentinel port can subscribe to at most {limits}").into());
        }

        let command = if naming == Naming::Pattern { "psubscribe" } else { "subscribe" };
        for name in names {
            self.names_mut(naming).insert(name.to_vec());
            self.confirm(output, command, Some(name));
        }
        Ok(())
    }

    /// Executes UNSUBSCRIBE or PUNSUBSCRIBE. An empty list removes all subscriptions of that kind.
    pub(super) fn remove(&mut self, output: &mut Output, naming: Naming, names: &[&[u8]]) {
        let command = if naming == Naming::Pattern { "punsubscribe" } else { "unsubscribe" };
        let mut removed: Vec<_> = names.iter().map(|name| name.to_vec()).collect();
        if removed.is_empty() {
            removed.extend(self.names_mut(naming).iter().cloned());
        }

        if removed.is_empty() {
            self.confirm(output, command, None);
        }
        for name in removed {
            self.names_mut(naming).remove(&name);
            self.confirm(output, command, Some(&name));
        }
    }

    /// Writes the messages about a change of leader for the master name `name`.
    pub(super) fn announce(&self, output: &mut Output, name: &str, former: &Located, leader: &Located) {
        let former_address = format!("{} {}", former.host, former.port);
        let address = format!("{} {}", leader.host, leader.port);
        self.publish(output, "+switch-master", &format!("{name} {former_address} {address}"));

        // Redis Sentinel next reports the demotion of the former master. node-redis reacts only to that message, because its
        // patterns do not match `+switch-master`.
        let former_name = format!("{}:{}", former.host, former.port);
        self.publish(output, "+slave", &format!("slave {former_name} {former_address} @ {name} {address}"));
    }

    fn publish(&self, output: &mut Output, channel: &str, message: &str) {
        let channel = channel.as_bytes();
        if self.channels.contains(channel) {
            write_push(output, &[b"message", channel, message.as_bytes()]);
        }
        for pattern in self.patterns.iter().filter(|pattern| glob::matches(pattern, channel)) {
            write_push(output, &[b"pmessage", pattern, channel, message.as_bytes()]);
        }
    }

    fn confirm(&self, output: &mut Output, command: &str, name: Option<&[u8]>) {
        output.push(3);
        output.bulk(command.as_bytes());
        match name {
            Some(name) => output.bulk(name),
            None => output.null(),
        }
        output.count(self.count());
    }

    fn count(&self) -> usize {
        self.channels.len() + self.patterns.len()
    }

    fn names_mut(&mut self, naming: Naming) -> &mut BTreeSet<Vec<u8>> {
        if naming == Naming::Pattern { &mut self.patterns } else { &mut self.channels }
    }
}

fn write_push(output: &mut Output, strings: &[&[u8]]) {
    output.push(strings.len());
    for string in strings {
        output.bulk(string);
    }
}
