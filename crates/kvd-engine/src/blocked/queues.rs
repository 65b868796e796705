//! The state of the waiting clients, without locks or tasks. Methods that wake clients return their IDs.

#[cfg(test)]
mod model;

use std::collections::{BTreeMap, BTreeSet};
use std::iter;

use kvd_types::{Key, Kind};

use super::wakeup::Wakeup;

/// The IDs of the clients that wait for one key. IDs increase, so their order is that of a FIFO queue.
#[derive(Clone, Debug)]
struct Queue {
    /// The first client is kept apart, so that a client with many keys needs no allocation for each queue.
    first: u64,
    later: BTreeSet<u64>,
}

/// The name of a stream's consumer group, or `None` for all other clients.
type Group = Option<Vec<u8>>;

/// The queue for each kind of collection, key and group. The map is flat, because a map for each key would triple its memory.
type ByKey<'k> = BTreeMap<(u8, Key<'k>, Group), Queue>;

#[derive(Clone, Debug, Default)]
pub(super) struct Queues {
    by_key: ByKey<'static>,
    clients: BTreeMap<u64, Client>,
    last_id: u64,
}

#[derive(Clone, Debug)]
struct Client {
    keys: Vec<Key<'static>>,
    kind: Kind,
    group: Group,
    /// Whether a key may have changed since the client's latest turn began.
    is_woken: bool,
    has_turn: bool,
}

/// Returns whether the clients of a queue only read, and so take nothing from each other.
fn only_reads(kind: Kind, group: &Group) -> bool {
    kind == Kind::Stream && group.is_none()
}

impl Queues {
    pub(super) fn join(&mut self, keys: Vec<Key<'static>>, kind: Kind, group: Group) -> u64 {
        self.last_id += 1;

        let mut is_woken = only_reads(kind, &group);
        for key in &keys {
            let entry = self.by_key.entry((kind as u8, key.clone(), group.clone()));
            let queue = entry.or_insert(Queue { first: self.last_id, later: BTreeSet::new() });
            if queue.first == self.last_id {
                is_woken = true;
            } else {
                queue.later.insert(self.last_id);
            }
        }

        self.clients.insert(self.last_id, Client { keys, kind, group, is_woken, has_turn: false });
        self.last_id
    }

    pub(super) fn wake(&mut self, key: &Key<'_>, wakeup: &Wakeup) -> Vec<u64> {
        match wakeup {
            Wakeup::Kind(kind) => self.wake_queues(key, *kind, None),
            Wakeup::Group(name) => self.wake_queues(key, Kind::Stream, Some(name.clone())),
        }
    }

    /// Wakes the key's queue for `only_group`, or all its queues if that is `None`.
    fn wake_queues(&mut self, key: &Key<'_>, kind: Kind, only_group: Group) -> Vec<u64> {
        let by_key: &ByKey<'_> = &self.by_key;
        let first = (kind as u8, key.borrow(), only_group);
        let (wanted_kind, wanted_key, only_group) = &first;
        let queues = by_key.range(&first..).take_while(|((kind, key, group), _)| {
            kind == wanted_kind && key == wanted_key && (only_group.is_none() || group == only_group)
        });

        let mut wake =
            |id: &u64| self.clients.get_mut(id).is_some_and(|client| !std::mem::replace(&mut client.is_woken, true));
        let mut woken = Vec::new();
        for ((_, _, group), queue) in queues {
            let later = queue.later.iter().copied().take(if only_reads(kind, group) { usize::MAX } else { 0 });
            woken.extend(iter::once(queue.first).chain(later).filter(&mut wake));
        }
        woken
    }

    /// Wakes every client that waits for a selected kind of collection.
    pub(super) fn wake_each(&mut self, is_selected: impl Fn(Kind) -> bool) -> Vec<u64> {
        let selected = self.clients.iter_mut().filter(|(_, client)| is_selected(client.kind));
        let wake = |(id, client): (&u64, &mut Client)| (!std::mem::replace(&mut client.is_woken, true)).then_some(*id);
        selected.filter_map(wake).collect()
    }

    pub(super) fn are_contested<'k>(&self, mut keys: impl Iterator<Item = &'k Key<'k>>, kind: Kind) -> bool {
        let by_key: &ByKey<'k> = &self.by_key;
        let is_any_awake = keys.try_fold(false, |is_any_awake, key| {
            let queue = by_key.get(&(kind as u8, key.borrow(), None))?;
            let first = self.clients.get(&queue.first)?;
            Some(is_any_awake || first.is_woken || first.has_turn)
        });
        is_any_awake == Some(true)
    }

    /// Returns whether the client should run its command. A client that has left never waits.
    pub(super) fn begin_turn(&mut self, id: u64) -> bool {
        let Some(client) = self.clients.get_mut(&id) else { return true };
        client.has_turn |= std::mem::take(&mut client.is_woken);
        client.has_turn
    }

    pub(super) fn end_turn(&mut self, id: u64) {
        if let Some(client) = self.clients.get_mut(&id) {
            client.has_turn = false;
        }
    }

    /// Returns the keys with which a client has joined, or none if it has left.
    pub(super) fn keys_of(&self, id: u64) -> &[Key<'static>] {
        self.clients.get(&id).map_or(&[], |client| &client.keys)
    }

    /// Removes a client, and returns its kind and the clients that it wakes. Returns `None` if the client has already left.
    pub(super) fn leave(&mut self, id: u64, is_served: bool) -> Option<(Kind, Vec<u64>)> {
        let Client { keys, kind, group, is_woken, has_turn } = self.remove(id)?;

        // A client with several keys may have been woken for another key than the one from which it has popped.
        let may_leave_members = is_woken || has_turn && (!is_served || keys.len() > 1);
        if !may_leave_members || only_reads(kind, &group) {
            return Some((kind, Vec::new()));
        }
        Some((kind, keys.iter().flat_map(|key| self.wake_queues(key, kind, group.clone())).collect()))
    }

    fn remove(&mut self, id: u64) -> Option<Client> {
        let client = self.clients.remove(&id)?;
        for key in &client.keys {
            let name = (client.kind as u8, key.clone(), client.group.clone());
            // The client may have named the key twice.
            let Some(queue) = self.by_key.get_mut(&name) else { continue };
            if queue.first != id {
                queue.later.remove(&id);
            } else if let Some(next) = queue.later.pop_first() {
                queue.first = next;
            } else {
                self.by_key.remove(&name);
            }
        }

        Some(client)
    }
}
