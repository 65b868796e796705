//! A reference model of the store that keeps one plain map per revision.

use std::collections::BTreeMap;

use kvd_testkit::durability::{State, Version};
use kvd_types::*;

/// The states of one run of the store.
pub(crate) struct Model {
    /// The state at each revision, oldest first, starting with the recovered state.
    states: Vec<(Revision, State)>,
    /// The revision that last wrote or deleted each key.
    changed: BTreeMap<Vec<u8>, Revision>,
    /// The revision of the last clear, or the recovered revision if there was none.
    all_changed: Revision,
}

/// The expected outcome of a command.
pub(crate) enum Expected {
    /// The command is rejected because a condition fails.
    Refused,
    /// The command commits these effects. If there are none, it makes no commit.
    Effects(Vec<Effect<'static>>),
}

impl Model {
    pub(crate) fn new(last: Revision, state: State) -> Model {
        Model { states: vec![(last, state)], changed: BTreeMap::new(), all_changed: last }
    }

    pub(crate) fn last(&self) -> Revision {
        self.states.last().expect("the recovered state is always present").0
    }

    pub(crate) fn newest(&self) -> &State {
        &self.states.last().expect("the recovered state is always present").1
    }

    /// Returns the state that a reader at `revision` sees.
    pub(crate) fn at(&self, revision: Revision) -> Option<&State> {
        let at = self.states.binary_search_by_key(&revision, |(revision, _)| *revision).ok()?;
        Some(&self.states[at].1)
    }

    /// Returns the newest revision that a response to `command` reveals.
    pub(crate) fn revealed_revision(&self, command: &Command<'_>) -> Revision {
        let changed_at =
            |key: &Key<'_>| self.changed.get(key.as_bytes()).copied().unwrap_or_default().max(self.all_changed);
        match command {
            Command::Set(set) => changed_at(&set.key),
            Command::Delete(delete) => changed_at(&delete.key),
            Command::Modify(modify) => changed_at(&modify.key),
            Command::Rollback(rollback) => changed_at(&rollback.key),
            Command::MultiSet { sets } => sets.iter().map(|set| changed_at(&set.key)).max().unwrap_or_default(),
            Command::MultiDelete { deletes, .. } => {
                deletes.iter().map(|delete| changed_at(&delete.key)).max().unwrap_or_default()
            }
            _ => self.last(),
        }
    }

    /// Returns the expected outcome of a write at time `now_ms`.
    pub(crate) fn expect(&self, command: &Command<'_>, now_ms: u64) -> Expected {
        let mut effects = Vec::new();
        match command {
            Command::Set(set) => {
                if !self.put(set, now_ms, &mut effects) {
                    return Expected::Refused;
                }
            }
            Command::MultiSet { sets } => {
                if !sets.iter().all(|set| self.put(set, now_ms, &mut effects)) {
                    return Expected::Refused;
                }
            }
            Command::Delete(delete) => self.delete(delete, now_ms, &mut effects),
            Command::MultiDelete { deletes, .. } => {
                for delete in deletes {
                    self.delete(delete, now_ms, &mut effects);
                }
            }
            Command::Modify(modify) => effects.extend(self.append(modify, now_ms)),
            Command::Transfer(transfer) => self.transfer(transfer, now_ms, &mut effects),
            Command::Transaction(transaction) => return self.expect_transaction(transaction, now_ms),
            Command::Clear => effects.push(Effect::Clear(kvd_types::Database::ZERO)),
            _ => panic!("not a write command"),
        }
        Expected::Effects(effects)
    }

    /// Runs the transaction's commands in order on a scratch copy, and returns their net effects.
    fn expect_transaction(&self, transaction: &Transaction<'_>, now_ms: u64) -> Expected {
        let holds = transaction.checks.iter().all(|check| self.holds(&check.key, &check.condition, now_ms));
        let branch = if holds { Some(&transaction.commands) } else { transaction.otherwise.as_ref() };
        let Some(branch) = branch else { return Expected::Refused };

        let mut scratch = Model::new(self.last(), self.newest().clone());
        let mut last = BTreeMap::new();
        for command in branch {
            let Expected::Effects(effects) = scratch.expect(command, now_ms) else { return Expected::Refused };
            scratch.commit(Revision(scratch.last().0 + 1), &effects);
            for effect in effects {
                if let Effect::Put { key, .. } | Effect::Delete { key, .. } = &effect {
                    last.insert(key.as_bytes().to_vec(), effect);
                }
            }
        }

        let existed = |key: &Vec<u8>| self.alive(key, now_ms).is_some();
        let differs = |(key, effect): &(Vec<u8>, Effect<'_>)| matches!(effect, Effect::Put { .. }) || existed(key);
        Expected::Effects(last.into_iter().filter(differs).map(|(_, effect)| effect).collect())
    }

    /// Returns the effects of a sweep. The store has one index segment, so a single commit removes all expired keys.
    pub(crate) fn expect_sweep(&self, now_ms: u64) -> Vec<Effect<'static>> {
        let expired = self.newest().iter().filter(|(_, version)| !is_alive(version, now_ms));
        let delete = |key: &Vec<u8>| Effect::Delete { key: Key::new(key.clone()).unwrap(), reason: Reason::Expired };
        expired.map(|(key, _)| delete(key)).collect()
    }

    pub(crate) fn alive(&self, key: &[u8], now_ms: u64) -> Option<&Version> {
        self.newest().get(key).filter(|version| is_alive(version, now_ms))
    }

    pub(crate) fn commit(&mut self, revision: Revision, effects: &[Effect<'static>]) {
        let mut state = self.newest().clone();
        for effect in effects {
            match effect {
                Effect::Put { key, value, content_type, expires_at_ms } => {
                    let version = Version {
                        revision,
                        value: value.clone(),
                        content_type: content_type.clone(),
                        expires_at_ms: *expires_at_ms,
                    };
                    state.insert(key.as_bytes().to_vec(), version);
                    self.changed.insert(key.as_bytes().to_vec(), revision);
                }
                Effect::Delete { key, .. } => {
                    state.remove(key.as_bytes());
                    self.changed.insert(key.as_bytes().to_vec(), revision);
                }
                Effect::Clear(_) => {
                    state.clear();
                    self.all_changed = revision;
                }
                Effect::Patch { .. } | Effect::Delta { .. } => unreachable!("these tests write only whole strings"),
            }
        }

        self.states.push((revision, state));
    }

    fn holds(&self, key: &Key<'_>, condition: &Condition, now_ms: u64) -> bool {
        let alive = self.alive(key.as_bytes(), now_ms);
        match condition {
            Condition::Always => true,
            Condition::Absent => alive.is_none(),
            Condition::Exists => alive.is_some(),
            other => panic!("{other:?} is not used here"),
        }
    }

    fn append(&self, modify: &Modify<'_>, now_ms: u64) -> Option<Effect<'static>> {
        let Rule::Append { bytes } = &modify.rule else { panic!("the model supports only append") };
        let alive = self.alive(modify.key.as_bytes(), now_ms);
        let old = alive.map_or(&b""[..], |version| &version.value);
        let key = modify.key.borrow().into_owned();
        (alive.is_none() || !bytes.is_empty()).then(|| Effect::Put {
            key,
            value: [old, bytes].concat().into(),
            content_type: alive.and_then(|version| version.content_type.clone()),
            expires_at_ms: alive.and_then(|version| version.expires_at_ms),
        })
    }

    /// Adds the effects of a rename or copy, which always replaces the destination.
    fn transfer(&self, transfer: &Transfer<'_>, now_ms: u64, effects: &mut Vec<Effect<'static>>) {
        let from = transfer.from.borrow().into_owned();
        let to = transfer.to.borrow().into_owned();
        let Some(source) = self.alive(from.as_bytes(), now_ms) else { return };
        if from == to {
            return;
        }

        let Version { value, content_type, expires_at_ms, .. } = source.clone();
        effects.push(Effect::Put { key: to, value, content_type, expires_at_ms });
        if !transfer.keep {
            effects.push(Effect::Delete { key: from, reason: Reason::Asked });
        }
    }

    /// Adds the effect of a set. Returns whether its condition holds.
    fn put(&self, set: &Set<'_>, now_ms: u64, effects: &mut Vec<Effect<'static>>) -> bool {
        let alive = self.alive(set.key.as_bytes(), now_ms);
        let holds = self.holds(&set.key, &set.condition, now_ms);
        let expires_at_ms = match set.ttl {
            Ttl::None | Ttl::Default => None,
            Ttl::Keep => alive.and_then(|version| version.expires_at_ms),
            Ttl::Ms(ms) => Some(now_ms + ms),
            Ttl::At(at) => Some(at),
        };

        let key = set.key.borrow().into_owned();
        effects.push(Effect::Put {
            key,
            value: set.value.clone(),
            content_type: set.content_type.clone(),
            expires_at_ms,
        });
        holds
    }

    fn delete(&self, delete: &Delete<'_>, now_ms: u64, effects: &mut Vec<Effect<'static>>) {
        if self.alive(delete.key.as_bytes(), now_ms).is_some() {
            effects.push(Effect::Delete { key: delete.key.borrow().into_owned(), reason: Reason::Asked });
        }
    }
}

pub(crate) fn is_alive(version: &Version, now_ms: u64) -> bool {
    version.expires_at_ms.is_none_or(|at| at > now_ms)
}
