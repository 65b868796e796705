//! Which members can reach each other, in each direction. This module does no I/O: `health::probes` feeds it.
//!
//! At every tick, a member opens a new connection to each other member, and sends a probe over an existing one. A probe and its
//! response carry the sender's [`View`], so two members learn of each other's links if either direction works.
//!
//! Members notice the same event up to two ticks apart. A link is therefore *doubtful* between working and broken, and a member
//! counts as better connected only where its link is steady and the other member's is broken. A member that stops or returns
//! then moves no leadership. The tests model these rules.

use std::collections::{BTreeMap, BTreeSet};

use crate::protocol::wire::{Link, LinkState, View};

/// The number of ticks in an election timeout.
pub(crate) const TICKS: u32 = 4;

/// A member's view is discarded when the member has not been heard for this many ticks, which is before its links break.
const SILENT_TICKS: u32 = 3;

/// The ticks in which something has succeeded. The lowest bit is the current tick.
#[derive(Clone, Copy)]
struct Successes(u8);

impl Successes {
    const WINDOW: u8 = (1 << (TICKS + 1)) - 1;

    fn note(&mut self) {
        self.0 |= 1;
    }

    fn state(self) -> LinkState {
        match self.0 & Successes::WINDOW {
            0 => LinkState::Broken,
            recent if recent | 1 == Successes::WINDOW => LinkState::Steady,
            _ => LinkState::Doubtful,
        }
    }
}

/// This member's knowledge of another one.
struct Neighbour {
    /// New connections to it.
    opened: Successes,
    /// Its responses on an existing connection.
    answered: Successes,
    /// Its responses and its own probes.
    heard: Successes,
    /// Why the latest new connection has failed.
    open_error: Option<String>,
    /// Whether the existing connections have been replaced since they fell silent.
    has_reconnected: bool,
    /// Set once it has been heard steadily, and until it falls silent.
    is_running: bool,
    view: Option<View>,
}

impl Neighbour {
    fn new() -> Neighbour {
        Neighbour {
            opened: Successes(1),
            answered: Successes(1),
            heard: Successes(0),
            open_error: None,
            has_reconnected: false,
            is_running: false,
            view: None,
        }
    }

    fn tick(&mut self) {
        for successes in [&mut self.opened, &mut self.answered, &mut self.heard] {
            successes.0 <<= 1;
        }

        self.is_running |= self.heard.state() == LinkState::Steady;
        if self.heard.0.trailing_zeros() >= SILENT_TICKS {
            self.is_running = false;
            self.view = None;
        }
    }

    fn outgoing(&self) -> LinkState {
        self.opened.state().min(self.answered.state())
    }

    fn view(&self) -> Option<&View> {
        self.view.as_ref()
    }

    fn link(&self, own_address: &str) -> Link {
        let outgoing = self.outgoing();
        // A member of 0.6 has no view, so its direction counts as working.
        let incoming = self.view().map_or(outgoing, |view| view.outgoing(own_address));

        let cause = (outgoing == LinkState::Broken).then(|| match &self.open_error {
            Some(error) if self.opened.state() == LinkState::Broken => format!("new connections fail: {error}"),
            _ => "requests get no response".to_owned(),
        });
        Link { outgoing, both_ways: outgoing.min(incoming), cause, is_running: self.is_running }
    }
}

impl View {
    fn outgoing(&self, address: &str) -> LinkState {
        self.links.get(address).map_or(LinkState::Doubtful, |link| link.outgoing)
    }

    /// Returns whether this is the view of the member at `address`, or of one whose connections to it work.
    pub(crate) fn reaches(&self, address: &str) -> bool {
        address == self.address || self.outgoing(address) == LinkState::Steady
    }

    fn broken_count(&self) -> usize {
        self.links.values().filter(|link| link.both_ways == LinkState::Broken).count()
    }

    /// Returns whether this member has more steady links than `other` has unbroken ones.
    fn is_better_than(&self, other: &View) -> bool {
        self.count(LinkState::Steady, other) > other.count(LinkState::Doubtful, self)
    }

    /// Returns the number of shared links that are at least in `state` in both directions.
    fn count(&self, state: LinkState, other: &View) -> usize {
        self.shared_links(other).filter(|(_, link)| link.both_ways >= state).count()
    }

    /// Returns the links to the members that `other` links to as well. Members learn of a change of the membership at different
    /// times.
    fn shared_links(&self, other: &View) -> impl Iterator<Item = (&String, &Link)> {
        self.links.iter().filter(|(address, _)| other.links.contains_key(*address))
    }
}

/// One member's knowledge of the links between all members, which it names by their peer addresses.
#[derive(Default)]
pub struct Reachability {
    address: String,
    neighbours: BTreeMap<String, Neighbour>,
}

/// Recording the results of probes.
impl Reachability {
    /// Starts the next tick, in which this member has `address` and the other members are `others`.
    pub(crate) fn tick(&mut self, address: &str, others: BTreeSet<&str>) {
        address.clone_into(&mut self.address);
        self.neighbours.retain(|other, _| others.contains(other.as_str()));
        for neighbour in self.neighbours.values_mut() {
            neighbour.tick();
        }

        for other in others {
            self.neighbours.entry(other.to_owned()).or_insert_with(Neighbour::new);
        }
    }

    /// Records the result of a new connection. Returns `true` if it is the first that works while the existing ones are silent.
    pub(crate) fn note_opened(&mut self, address: &str, result: Result<(), String>) -> bool {
        let Some(neighbour) = self.neighbours.get_mut(address) else { return false };
        neighbour.open_error = result.err();
        if neighbour.open_error.is_some() {
            neighbour.has_reconnected = false;
            return false;
        }

        neighbour.opened.note();
        let is_silent = neighbour.answered.state() == LinkState::Broken;
        let had_reconnected = std::mem::replace(&mut neighbour.has_reconnected, is_silent);
        is_silent && !had_reconnected
    }

    /// Records a response to a probe.
    pub(crate) fn note_answer(&mut self, address: &str) {
        if let Some(neighbour) = self.neighbours.get_mut(address) {
            neighbour.answered.note();
            neighbour.heard.note();
        }
    }

    /// Records the view in another member's probe or response.
    pub(crate) fn note_view(&mut self, view: View) {
        if let Some(neighbour) = self.neighbours.get_mut(&view.address) {
            neighbour.heard.note();
            neighbour.view = Some(view);
        }
    }

    pub(crate) fn view(&self) -> View {
        let links = self.neighbours.iter().map(|(address, neighbour)| (address.clone(), neighbour.link(&self.address)));
        View { address: self.address.clone(), links: links.collect() }
    }
}

/// The decisions that follow from the links.
impl Reachability {
    fn view_of(&self, address: &str) -> Option<&View> {
        self.neighbours.get(address)?.view()
    }

    /// Returns whether a member is running, according to this member or to one that it hears.
    pub fn is_running(&self, address: &str) -> bool {
        let is_heard = self.neighbours.get(address).is_some_and(|other| other.is_running);
        let views = self.neighbours.values().filter_map(Neighbour::view);
        let mut reported = views.filter_map(|view| view.links.get(address));
        address == self.address || is_heard || reported.any(|link| link.is_running)
    }

    /// Returns whether the existing direct connections to a member carry nothing.
    pub fn is_silent(&self, address: &str) -> bool {
        self.neighbours.get(address).is_some_and(|other| other.answered.state() == LinkState::Broken)
    }

    /// Returns the member through which to connect to `address`, if the direct link is broken and there is one.
    pub(crate) fn relay_to(&self, address: &str) -> Option<&str> {
        if self.neighbours.get(address)?.outgoing() != LinkState::Broken {
            return None;
        }

        let can_relay = |relay: &Neighbour| {
            let onward = relay.view().map_or(LinkState::Broken, |view| view.outgoing(address));
            relay.outgoing().min(onward) != LinkState::Broken
        };
        let mut others = self.neighbours.iter().filter(|(other, _)| *other != address);
        others.find(|(_, other)| can_relay(other)).map(|(relay, _)| relay.as_str())
    }

    /// Returns the members that the member at `address` cannot reach directly although both are running, and the cause for each.
    pub(crate) fn failures_of(&self, address: &str) -> BTreeMap<String, String> {
        let view = if address == self.address { Some(self.view()) } else { self.view_of(address).cloned() };
        let links = view.into_iter().flat_map(|view| view.links);
        let failures = links.filter_map(|(other, link)| Some((other, link.cause?)));
        failures.filter(|(other, _)| self.is_running(address) && self.is_running(other)).collect()
    }

    /// Returns the views of the members that have working links to more members than this one, the best first.
    pub(crate) fn better_members(&self) -> Vec<&View> {
        let own = self.view();
        let views = self.neighbours.values().filter_map(Neighbour::view);

        let mut better: Vec<&View> = views.filter(|other| other.is_better_than(&own)).collect();
        better.sort_by_key(|other| other.broken_count());
        better
    }

    /// Returns whether any member has working links to more members than this one.
    pub fn has_better_member(&self) -> bool {
        !self.better_members().is_empty()
    }

    /// Returns whether a member has more broken links to running members than this one, so that it should not get the leadership.
    /// Doubtful links do not count, because one lost probe would otherwise hide a lasting fault. A member that has just returned
    /// is not judged, because the others may not have probed it yet.
    pub(crate) fn is_worse(&self, address: &str) -> bool {
        let running = self.neighbours.get(address).filter(|other| other.is_running);
        let Some(other) = running.and_then(Neighbour::view) else { return false };

        let own = self.view();
        self.fault_count(other, &own) > self.fault_count(&own, other)
    }

    /// Returns the number of broken links in `view` to running members that `other` links to as well.
    fn fault_count(&self, view: &View, other: &View) -> usize {
        let is_fault = |(address, link): &(&String, &Link)| {
            // The member at the far end reports its own direction a tick sooner than `view` does.
            let incoming = self.view_of(address).map_or(link.both_ways, |far| far.outgoing(&view.address));
            link.outgoing.min(incoming) == LinkState::Broken && self.is_running(address)
        };
        view.shared_links(other).filter(is_fault).count()
    }
}

#[cfg(test)]
mod tests;
