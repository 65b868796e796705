//! What a partition's leader remembers in one reign: locks, logged holds, and as a home its attempts and decisions. Each step
//! here is whole, and waits for nothing.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use minicbor::bytes::ByteVec;
use minicbor::decode;
use tokio::sync::oneshot::Receiver;
use tokio::time::Instant;

use crate::age::{Age, Ages};
use crate::footprint::Footprint;
use crate::locks::Locks;
use crate::message::{Change, Name, Parts};
use crate::planted::{self, Bug};
use crate::record::{Marks, Record};

/// A hold that has stood for so long asks its home whether it is still needed.
const ASK_AFTER: Duration = Duration::from_millis(100);

/// Records that no commit has taken along for so long get a commit of their own.
const ERASE_AFTER: Duration = Duration::from_millis(500);

/// Shared by all threads of a node.
pub struct Ledger {
    pub(crate) partition: u16,
    reign: u64,
    pub(crate) ages: Arc<Ages>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    locks: Locks,
    holds: BTreeMap<Name, Logged>,
    attempts: BTreeMap<Name, Attempt>,
    names: u64,
    /// The partitions that are still to be released.
    decisions: BTreeMap<Name, Parts<Unreleased>>,
    /// Records that go with the next commit. It does no harm if a later leader still finds them.
    erased: Marks,
    /// Since when a commit could have taken them along.
    erased_since: Option<Instant>,
}

struct Logged {
    /// None while a question is under way.
    asks_at: Option<Instant>,
    is_releasing: bool,
}

struct Attempt {
    lease: Duration,
    /// None while it waits for its keys, or is being decided.
    ends_at: Option<Instant>,
}

struct Unreleased {
    change: Change,
    is_sent: bool,
}

/// The turn of a plain request: no hold has its keys until this is dropped.
pub struct Pass {
    ledger: Arc<Ledger>,
    number: u64,
}

/// Work that no message will bring about.
#[derive(Default)]
pub(crate) struct Due {
    pub(crate) asks: Vec<Name>,
    pub(crate) releases: Vec<(Name, u16, Change)>,
    pub(crate) has_erased: bool,
}

impl Ledger {
    /// At the beginning of a reign, with the records that the log has then.
    ///
    /// # Errors
    /// A record is of a later version.
    pub fn new(
        partition: u16,
        reign: u64,
        ages: &Arc<Ages>,
        records: &BTreeMap<ByteVec, ByteVec>,
    ) -> Result<Arc<Ledger>, decode::Error> {
        let mut state = State::default();
        for (key, value) in records {
            match minicbor::decode(key)? {
                Record::Hold(name) => {
                    let (age, footprint): (Age, Footprint) = minicbor::decode(value)?;
                    ages.saw(age.count);
                    state.locks.inherit(name, age, footprint);
                    state.holds.insert(name, Logged { asks_at: Some(Instant::now()), is_releasing: false });
                }
                Record::Decision(name) => {
                    drop(state.decisions.insert(name, unreleased(minicbor::decode(value)?, false)))
                }
            }
        }
        Ok(Arc::new(Ledger { partition, reign, ages: Arc::clone(ages), state: Mutex::new(state) }))
    }

    /// The reign that it is of.
    pub fn reign(&self) -> u64 {
        self.reign
    }

    /// Whether [`Leader::tend`](crate::Leader::tend) has nothing to do.
    pub fn is_idle(&self) -> bool {
        let State { holds, attempts, decisions, erased, .. } = &*self.state();
        holds.is_empty() && attempts.is_empty() && decisions.is_empty() && erased.is_empty()
    }

    /// The reign is over: requests that wait here go elsewhere.
    pub fn end(&self) {
        self.state().locks.refuse_all();
    }

    /// Waits until a plain request may use these keys. None if the reign is over.
    pub async fn pass(self: &Arc<Self>, footprint: Footprint) -> Option<Pass> {
        let footprint = footprint.sorted();
        let (number, turn) = self.state().locks.enter(footprint, &self.ages);
        let pass = Pass { ledger: Arc::clone(self), number };
        if let Some(turn) = turn {
            turn.await.ok()?;
        }
        Some(pass)
    }

    /// It is whole between any two steps.
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Names an attempt, and asks for its keys here.
    pub(crate) fn begin(&self, age: Age, footprint: Footprint, lease: Duration) -> (Name, Receiver<()>) {
        let mut state = self.state();
        state.names += 1;
        let number = if planted::is(Bug::NameUsedAgain) { age.count } else { state.names };
        let name = Name { home: self.partition, reign: self.reign, number };
        state.attempts.insert(name, Attempt { lease, ends_at: None });
        (name, state.locks.ask(name, age, footprint, true))
    }

    /// Begins the lease of an attempt that has got its keys, or extends one.
    pub(crate) fn renew(&self, name: Name, is_first: bool) {
        if let Some(attempt) = self.state().attempts.get_mut(&name).filter(|one| is_first || one.ends_at.is_some()) {
            attempt.ends_at = Some(Instant::now() + attempt.lease);
        }
    }

    /// Whether an attempt is still under way. If so, only its commit ends it from now on.
    pub(crate) fn begin_deciding(&self, name: Name) -> bool {
        let mut state = self.state();
        let is_under_way = state.attempts.get_mut(&name).and_then(|attempt| attempt.ends_at.take()).is_some();
        if is_under_way {
            state.locks.set_ending(name);
        }
        is_under_way
    }

    /// The decision is in the log, and the caller releases these partitions.
    pub(crate) fn decided(&self, name: Name, others: Parts<Change>) {
        let mut state = self.state();
        state.attempts.remove(&name);
        if !others.contains_key(&self.partition) {
            state.drop_hold(name);
        }
        if !others.is_empty() {
            state.decisions.insert(name, unreleased(others, true));
        }
    }

    /// A release has ended, with or without success.
    pub(crate) fn release_ended(&self, name: Name, partition: u16, is_released: bool) {
        let mut state = self.state();
        let Some(parts) = state.decisions.get_mut(&name) else { return };
        if !is_released {
            return parts.get_mut(&partition).into_iter().for_each(|part| part.is_sent = false);
        }
        parts.remove(&partition);
        if parts.is_empty() || planted::is(Bug::ForgottenEarly) {
            state.decisions.remove(&name);
            state.erased.extend(Record::Decision(name).erase());
        }
    }

    /// Whether a partition must keep its hold.
    pub(crate) fn needs(&self, name: Name, partition: u16) -> bool {
        let state = self.state();
        state.attempts.contains_key(&name) && !planted::is(Bug::DropUnderWay)
            || state.decisions.get(&name).is_some_and(|parts| parts.contains_key(&partition))
    }

    /// Asks for the keys of a hold. None if the attempt has them already.
    pub(crate) fn hold(&self, name: Name, age: Age, footprint: Footprint) -> Option<Receiver<()>> {
        let mut state = self.state();
        (!state.locks.has(name)).then(|| state.locks.ask(name, age, footprint, false))
    }

    /// A hold is in the log. Returns false if it was dropped meanwhile.
    pub(crate) fn logged(&self, name: Name) -> bool {
        let mut state = self.state();
        let is_held = state.locks.has(name);
        state.holds.insert(name, Logged { asks_at: Some(Instant::now() + ASK_AFTER), is_releasing: false });
        if !is_held {
            state.drop_hold(name);
        }
        is_held
    }

    /// A hold's question has ended, and the hold stays.
    pub(crate) fn ask_again(&self, name: Name) {
        self.state().holds.get_mut(&name).into_iter().for_each(|hold| hold.asks_at = Some(Instant::now()));
    }

    /// Whether the caller is the one to release a hold. None if there is no such hold.
    pub(crate) fn begin_release(&self, name: Name) -> Option<bool> {
        let mut state = self.state();
        let was_releasing = std::mem::replace(&mut state.holds.get_mut(&name)?.is_releasing, true);
        state.locks.set_ending(name);
        Some(!was_releasing)
    }

    /// The commit of a release has ended.
    pub(crate) fn end_release(&self, name: Name, is_committed: bool) {
        let mut state = self.state();
        if is_committed {
            state.holds.remove(&name);
            state.locks.remove(name);
        } else {
            state.holds.get_mut(&name).into_iter().for_each(|hold| hold.is_releasing = false);
        }
    }

    /// Ends all that this partition has of an attempt.
    pub(crate) fn drop_attempt(&self, name: Name) {
        let mut state = self.state();
        state.attempts.remove(&name);
        state.drop_hold(name);
    }

    /// The records that are to go, for the next commit.
    pub(crate) fn take_erased(&self) -> Marks {
        let mut state = self.state();
        state.erased_since = None;
        std::mem::take(&mut state.erased)
    }

    /// That commit was refused.
    pub(crate) fn erase_later(&self, erased: Marks) {
        self.state().erased.extend(erased);
    }

    /// Ends attempts whose lease has run out. What is returned counts as under way from now on.
    pub(crate) fn take_due(&self) -> Due {
        let (mut state, now, mut due) = (self.state(), Instant::now(), Due::default());
        let ended = state.attempts.extract_if(.., |_, attempt| attempt.ends_at.is_some_and(|end| end <= now));
        ended.collect::<Vec<_>>().into_iter().for_each(|(name, _)| state.drop_hold(name));
        for (name, hold) in &mut state.holds {
            due.asks.extend(hold.asks_at.take_if(|at| *at <= now).map(|_| *name));
        }
        for (name, parts) in &mut state.decisions {
            for (partition, part) in parts.iter_mut().filter(|(_, part)| !part.is_sent) {
                part.is_sent = true;
                due.releases.push((*name, *partition, part.change.clone()));
            }
        }
        let has_erased = !state.erased.is_empty() && now - *state.erased_since.get_or_insert(now) >= ERASE_AFTER;
        Due { has_erased, ..due }
    }
}

impl State {
    fn drop_hold(&mut self, name: Name) {
        if self.holds.remove(&name).is_some() {
            self.erased.extend(Record::Hold(name).erase());
        }
        self.locks.remove(name);
    }
}

impl Drop for Pass {
    fn drop(&mut self) {
        self.ledger.state().locks.leave(self.number);
    }
}

fn unreleased(changes: Parts<Change>, is_sent: bool) -> Parts<Unreleased> {
    changes.into_iter().map(|(partition, change)| (partition, Unreleased { change, is_sent })).collect()
}
