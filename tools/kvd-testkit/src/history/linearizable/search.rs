//! Searches for a linearization of one key's operations, using Lowe's just-in-time algorithm.
//!
//! The search processes invocations and responses in time order. It keeps every *configuration* that explains the
//! responses so far: a state of the key, and the set of pending operations that have taken effect. At each response,
//! the operation must take effect, possibly after other pending operations. It is then complete in all configurations
//! and can be discarded.
//!
//! These optimizations keep the set of configurations small:
//!
//! - A matching read or rejected write takes effect immediately, because delaying it never helps.
//! - All values that no read returned are indistinguishable, so they become [`Content::Unseen`].
//! - A write without a response must have completed by the first response that returned its value.
//! - If two configurations differ only in the writes without a response that they used, the one that used a subset is
//!   kept.
//!
//! # Source
//! J. Wing and C. Gong, Testing and Verifying Concurrent Objects, 1993; G. Lowe, Testing for Linearizability, 2017.

use std::collections::{HashMap, VecDeque};
use std::fmt;

use super::{Condition, KeyOperation, Operation, Record, WriteResult};

/// An operation, preprocessed for the search.
#[derive(Clone, Copy, Debug)]
pub(super) struct Step {
    /// The index of the operation in the key's records.
    pub(super) record: usize,
    invoked: u64,
    /// The time by which the operation took effect, or `None` for a write that may take effect at any later time or
    /// never.
    pub(super) responded: Option<u64>,
    action: Action,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Action {
    Get {
        found: Content,
        revision: Option<u64>,
        at_least: Option<u64>,
    },
    /// A set or delete. `content` is the key's new content.
    Write {
        content: Content,
        condition: Condition,
        answer: WriteResult,
    },
}

impl Action {
    /// Returns whether the action leaves the key unchanged.
    fn is_passive(self) -> bool {
        matches!(self, Action::Get { .. } | Action::Write { answer: WriteResult::Refused, .. })
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Content {
    Absent,
    Value(u64),
    /// Any value that no read in the history returned.
    Unseen,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct State {
    content: Content,
    /// The key's revision, or `None` if the key is absent or no response has revealed the revision yet.
    revision: Option<u64>,
    /// An exclusive lower bound for the revision while it is unknown, and 0 otherwise.
    above: u64,
    /// A lower bound on revisions: every later commit to this key must have a higher revision.
    floor: u64,
}

#[derive(Clone, Copy, Debug)]
struct Configuration {
    state: State,
    /// The pending operations that have taken effect, as a bit set indexed by slot.
    done: u64,
    /// The writes without a response that have taken effect, as a bit set indexed like [`Search::optional`].
    used: u128,
}

/// The point where the search failed: no configuration explains the response of `step`.
#[derive(Debug)]
pub(super) struct DeadEnd {
    pub(super) step: usize,
    /// The possible states of the key before that response.
    pub(super) states: Vec<String>,
}

/// Converts one key's records, which must be sorted by invocation time, to search steps.
pub(super) fn prepare(records: &[Record<KeyOperation>]) -> Vec<Step> {
    let mut writers: HashMap<u64, usize> = HashMap::new();
    // Maps each value to the time of the first response that returned it.
    let mut found_by: HashMap<u64, u64> = HashMap::new();
    for record in records {
        match (record.operation.operation, record.responded) {
            (Operation::Set { value, .. }, _) => *writers.entry(value).or_default() += 1,
            (Operation::Get { found: Some(version), .. }, Some(responded)) => {
                let first = found_by.entry(version.value).or_insert(responded);
                *first = responded.min(*first);
            }
            _ => {}
        }
    }

    let content = |value| if found_by.contains_key(&value) { Content::Value(value) } else { Content::Unseen };
    let mut steps = Vec::with_capacity(records.len());
    for (index, record) in records.iter().enumerate() {
        let mut responded = record.responded;
        let action = match record.operation.operation {
            Operation::Get { .. } if responded.is_none() => continue,
            Operation::Get { found: Some(version), at_least } => {
                Action::Get { found: Content::Value(version.value), revision: version.revision, at_least }
            }
            Operation::Get { found: None, at_least } => {
                Action::Get { found: Content::Absent, revision: None, at_least }
            }
            Operation::Set { value, condition, answer } => {
                if responded.is_none() && writers[&value] == 1 {
                    responded = found_by.get(&value).map(|&seen| seen.max(record.invoked));
                }
                Action::Write { content: content(value), condition, answer: observed_result(record, answer) }
            }
            Operation::Delete { condition, answer } => {
                Action::Write { content: Content::Absent, condition, answer: observed_result(record, answer) }
            }
        };
        steps.push(Step { record: index, invoked: record.invoked, responded, action });
    }
    steps
}

/// Returns the result of a write, assuming success at an unknown revision if it has no response.
fn observed_result(record: &Record<KeyOperation>, answer: WriteResult) -> WriteResult {
    if record.responded.is_some() { answer } else { WriteResult::Done { revision: None } }
}

/// Searches for a linearization, and returns the failing step if none exists.
pub(super) fn search(steps: &[Step]) -> Result<(), DeadEnd> {
    let invocations = steps.iter().enumerate().map(|(index, step)| (step.invoked, false, index));
    let responses = steps.iter().enumerate().filter_map(|(index, step)| Some((step.responded?, true, index)));
    let mut events: Vec<(u64, bool, usize)> = invocations.chain(responses).collect();
    events.sort_unstable();

    let mut search = Search { steps, open: Vec::new(), optional: Vec::new() };
    let state = State { content: Content::Absent, revision: None, above: 0, floor: 0 };
    let mut configurations = vec![Configuration { state, done: 0, used: 0 }];
    for (_, is_response, index) in events {
        if !is_response {
            search.invoke(index);
            continue;
        }

        let next = search.respond(&configurations, index);
        if next.is_empty() {
            let mut states: Vec<String> = configurations.iter().map(|before| before.state.to_string()).collect();
            states.sort();
            states.dedup();
            return Err(DeadEnd { step: index, states });
        }
        configurations = next;
    }
    Ok(())
}

struct Search<'a> {
    steps: &'a [Step],
    /// The slots and step indexes of the pending operations that will receive a response.
    open: Vec<(u32, usize)>,
    /// The writes invoked so far that never receive a response.
    optional: Vec<usize>,
}

impl Search<'_> {
    fn invoke(&mut self, index: usize) {
        if self.steps[index].responded.is_none() {
            assert!(
                self.optional.len() < 128,
                "more than 128 writes of one key have an unknown outcome; use more keys"
            );
            self.optional.push(index);
            return;
        }

        let taken = self.open.iter().fold(0u64, |taken, &(slot, _)| taken | 1 << slot);
        assert!(taken != u64::MAX, "more than 64 operations on one key are open at once");
        self.open.push((taken.trailing_ones(), index));
    }

    /// Completes the operation `index`. Returns the configurations in which it has taken effect, with its slot cleared.
    fn respond(&mut self, configurations: &[Configuration], index: usize) -> Vec<Configuration> {
        let at = self.open.iter().position(|&(_, open)| open == index).expect("a response follows its invocation");
        let (slot, _) = self.open.swap_remove(at);
        let bit = 1u64 << slot;
        let action = self.steps[index].action;

        let mut next = Frontier::default();
        let mut seen = Frontier::default();
        let mut queue: VecDeque<Configuration> = VecDeque::new();
        for &configuration in configurations {
            if configuration.done & bit != 0 {
                next.insert(Configuration { done: configuration.done & !bit, ..configuration });
            } else {
                self.explore(configuration, &mut seen, &mut queue);
            }
        }

        while let Some(configuration) = queue.pop_front() {
            if let Some(state) = apply(action, configuration.state) {
                next.insert(Configuration { state, ..configuration });
                if action.is_passive() && state == configuration.state {
                    continue;
                }
            }

            for &(slot, other) in &self.open {
                if configuration.done & 1 << slot != 0 {
                    continue;
                }
                if let Some(state) = apply(self.steps[other].action, configuration.state) {
                    let done = configuration.done | 1 << slot;
                    self.explore(Configuration { state, done, ..configuration }, &mut seen, &mut queue);
                }
            }
            self.explore_optional(configuration, &mut seen, &mut queue);
        }
        next.into_configurations()
    }

    fn explore_optional(&self, before: Configuration, seen: &mut Frontier, queue: &mut VecDeque<Configuration>) {
        for (position, &index) in self.optional.iter().enumerate() {
            let action = self.steps[index].action;
            let is_free = |position: usize| before.used & 1 << position == 0;
            // Identical writes are interchangeable, so try only the first unused one.
            let is_alike =
                |&(position, &other): &(usize, &usize)| is_free(position) && self.steps[other].action == action;
            if !is_free(position) || self.optional[..position].iter().enumerate().any(|other| is_alike(&other)) {
                continue;
            }
            if let Some(state) = apply(action, before.state) {
                self.explore(Configuration { state, used: before.used | 1 << position, ..before }, seen, queue);
            }
        }
    }

    /// Applies all pending operations that match the state without changing it, and queues the configuration if it is
    /// new.
    fn explore(&self, mut configuration: Configuration, seen: &mut Frontier, queue: &mut VecDeque<Configuration>) {
        for &(slot, open) in &self.open {
            let action = self.steps[open].action;
            if action.is_passive() && apply(action, configuration.state) == Some(configuration.state) {
                configuration.done |= 1 << slot;
            }
        }
        if seen.insert(configuration) {
            queue.push_back(configuration);
        }
    }
}

/// A set of configurations in which none subsumes another.
#[derive(Default)]
struct Frontier {
    /// For each state, the minimal sets of optional writes that lead to it.
    used: HashMap<(State, u64), Vec<u128>>,
}

impl Frontier {
    /// Adds a configuration. Returns false if an existing configuration subsumes it.
    fn insert(&mut self, configuration: Configuration) -> bool {
        let alternatives = self.used.entry((configuration.state, configuration.done)).or_default();
        if alternatives.iter().any(|used| used & configuration.used == *used) {
            return false;
        }
        alternatives.retain(|used| used & configuration.used != configuration.used);
        alternatives.push(configuration.used);
        true
    }

    fn into_configurations(self) -> Vec<Configuration> {
        let all = self.used.into_iter();
        all.flat_map(|((state, done), used)| used.into_iter().map(move |used| Configuration { state, done, used }))
            .collect()
    }
}

/// Returns the state after an action, or `None` if the action's result is impossible in `state`.
fn apply(action: Action, state: State) -> Option<State> {
    match action {
        Action::Get { found, revision, at_least } => {
            let state = if found == state.content { of_revision(state, revision)? } else { return None };
            Some(State { floor: state.floor.max(at_least.unwrap_or(0)), ..state })
        }

        Action::Write { content, condition, answer: WriteResult::Done { revision } } => {
            let state = fulfil(condition, state)?;
            let removes_nothing = content == Content::Absent && state.content == Content::Absent;
            let is_later = revision.is_none_or(|revision| revision > state.floor);
            let floor = state.floor.max(revision.unwrap_or(0));
            let next = match (content, revision) {
                (Content::Absent, _) => State { content, revision: None, above: 0, floor },
                (_, None) => State { content, revision, above: floor, floor },
                (_, Some(_)) => State { content, revision, above: 0, floor },
            };
            (is_later && !removes_nothing).then_some(next)
        }

        Action::Write { content, condition, answer: WriteResult::Refused } => {
            let removes_nothing = content == Content::Absent && state.content == Content::Absent;
            (removes_nothing || may_fail(condition, state)).then_some(state)
        }
    }
}

/// Refines the state with an observed revision, or returns `None` if they conflict.
fn of_revision(state: State, revision: Option<u64>) -> Option<State> {
    match (state.revision, revision) {
        (_, None) => Some(state),
        (Some(current), Some(revision)) => (current == revision).then_some(state),
        (None, Some(revision)) => {
            let floor = state.floor.max(revision);
            (revision > state.above).then_some(State { revision: Some(revision), above: 0, floor, ..state })
        }
    }
}

fn fulfil(condition: Condition, state: State) -> Option<State> {
    match condition {
        Condition::Always => Some(state),
        Condition::Absent => (state.content == Content::Absent).then_some(state),
        Condition::Exists => (state.content != Content::Absent).then_some(state),
        Condition::Revision(_) if state.content == Content::Absent => None,
        Condition::Revision(revision) => of_revision(state, Some(revision)),
    }
}

fn may_fail(condition: Condition, state: State) -> bool {
    match condition {
        Condition::Always => false,
        Condition::Absent => state.content != Content::Absent,
        Condition::Exists => state.content == Content::Absent,
        // If the key's revision is unknown, the condition may fail.
        Condition::Revision(revision) => state.content == Content::Absent || state.revision != Some(revision),
    }
}

impl fmt::Display for State {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.content {
            Content::Absent => f.write_str("absent"),
            Content::Value(value) => write!(f, "{value}{}", super::at(self.revision)),
            Content::Unseen => write!(f, "a value that no read found{}", super::at(self.revision)),
        }
    }
}
