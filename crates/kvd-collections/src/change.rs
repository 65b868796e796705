//! Applies one edit to a version. Drafts and replay share this code, so both give the same members.

use std::convert::Infallible;
use std::ops::Range;

use kvd_tree::Disposal;

use crate::keys::{
    ORDER_BYTES, PackedScore, number_of, score_from_order, score_of, score_order, with_index_key, with_member_key,
};
use crate::trees::Trees;
use crate::version::Version;
use crate::{Damaged, Direction, Edit, Kind, Section};

const WRONG_KIND: Damaged = Damaged("an edit does not fit the type of its collection");
const PAST_THE_END: Damaged = Damaged("an edit has a rank past the end of its collection");

/// The effect of putting a member.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Put {
    Added,
    Replaced,
    Unchanged,
}

/// The result of [`Draft::update_score`](crate::Draft::update_score).
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct ScoreChange {
    /// The previous score, or `None` if the member was missing.
    pub old: Option<f64>,
    /// The chosen score, or `None` if the member was left alone.
    pub new: Option<f64>,
}

impl ScoreChange {
    /// Returns the chosen score if it differs from the previous one.
    #[inline]
    pub fn stored(&self) -> Option<f64> {
        self.new.filter(|_| self.new != self.old)
    }
}

impl Version<'_> {
    /// Checks and applies an edit. Returns whether it changed anything.
    #[inline(always)]
    pub(crate) fn apply(&mut self, edit: Edit<'_>) -> Result<bool, Damaged> {
        use {Kind::*, Section::*};
        let number = |value: &[u8]| {
            value
                .try_into()
                .map(u64::from_le_bytes)
                .map_err(|_| Damaged("a score or an expiry time does not have 8 bytes"))
        };

        match (self.kind(), edit) {
            (_, Edit::Event(_)) => Ok(true),
            (Set, Edit::Put { value: [_, ..], .. }) => Err(Damaged("an edit gives a value to a member of a set")),
            (Hash | Set, Edit::Put { section: Members, name, value }) => Ok(self.put(name, value) != Put::Unchanged),
            (SortedSet, Edit::Put { section: Members, name, value }) => {
                let score = f64::from_bits(number(value)?);
                if score.is_nan() || score == 0.0 && score.is_sign_negative() {
                    return Err(Damaged("a score is NaN or negative zero"));
                }
                Ok(self.set_score(name, score) != Some(score))
            }
            (Hash | Set | SortedSet, Edit::Remove { section: Members, name }) => Ok(self.remove(name)),
            (Hash, Edit::Put { section: FieldExpiries, name, value }) => {
                self.get(name).ok_or(Damaged("an edit sets the expiry time of a missing field"))?;
                Ok(self.set_field_expiry(name, Some(number(value)?)))
            }
            (Hash, Edit::Remove { section: FieldExpiries, name }) => Ok(self.set_field_expiry(name, None)),
            (Stream, Edit::Put { section: Entries, name, value }) => {
                let has_changed = self.change_trees(|trees| trees.sequence.put(name, value));
                Ok(self.stamp_if(has_changed))
            }
            (Stream, Edit::Put { section: Metadata, name, value }) => {
                Ok(self.change_trees(|trees| trees.members.put(name, value)))
            }
            (Stream, Edit::Remove { section: Entries, name }) => {
                let has_changed = self.change_trees(|trees| trees.sequence.remove(name));
                Ok(self.stamp_if(has_changed))
            }
            (Stream, Edit::Remove { section: Metadata, name }) => {
                Ok(self.change_trees(|trees| trees.members.remove(name)))
            }
            (List, Edit::Insert { rank, value }) => self.insert(rank, value).map(|()| true),
            (List | SortedSet, Edit::Cut { rank, count }) => self.cut(rank, count).map(|()| count > 0),
            (Stream, Edit::Cut { rank, count }) => self.cut(rank, count).map(|()| self.stamp_if(count > 0)),
            (PagedString, Edit::Write { offset, bytes }) => self.write(offset, bytes).map(|()| true),
            _ => Err(WRONG_KIND),
        }
    }

    /// Sets a field of a hash or a member of a set.
    pub(crate) fn put(&mut self, name: &[u8], value: &[u8]) -> Put {
        let effect = |old: Option<&[u8]>| match old {
            None => Put::Added,
            Some(old) if old == value => Put::Unchanged,
            Some(_) => Put::Replaced,
        };

        if self.is_packed() {
            let block = self.packed();
            let index = block.find(name);
            let effect = effect(index.map(|index| block.pair(index).value));
            let range = index.map_or(block.count()..block.count(), |index| index..index + 1);
            if effect == Put::Unchanged
                || index.is_some_and(|index| self.overwrite_packed(index, value))
                || self.splice_packed(range, Some((name, value)))
            {
                return effect;
            }
            self.unpack(|trees, name, value| _ = with_member_key(name, |key| trees.members.put(key, value)));
        }

        with_member_key(name, |key| {
            let (position, old) = self.trees().members.locate(key);
            let effect = effect(old);
            if effect != Put::Unchanged {
                self.change_trees(|trees| trees.members.put_at(&position, key, value));
            }
            effect
        })
    }

    /// Sets the score of a sorted set's member, and returns its previous score.
    fn set_score(&mut self, name: &[u8], score: f64) -> Option<f64> {
        let Ok(change) = self.update_score(name, |_| Ok::<_, Infallible>(Some(score)));
        change.old
    }

    /// Looks up a sorted set's member once, and gives it the score that `choose` returns for its present score.
    #[inline]
    pub(crate) fn update_score<E>(
        &mut self,
        name: &[u8],
        choose: impl FnOnce(Option<f64>) -> Result<Option<f64>, E>,
    ) -> Result<ScoreChange, E> {
        if self.is_packed() {
            let block = self.packed();
            let index = block.find(name);
            let old = index.map(|index| score_of(block.pair(index).value));
            let change = ScoreChange { old, new: choose(old)? };

            if let Some(score) = change.stored()
                && !self.move_packed(index, name, score)
            {
                self.unpack_sorted_set_and_add(name, score);
            }
            return Ok(change);
        }

        with_member_key(name, |key| {
            let (position, old) = self.trees().members.locate(key);
            let old = old.map(score_of);
            let change = ScoreChange { old, new: choose(old)? };

            if let Some(score) = change.stored() {
                self.change_trees(|trees| {
                    trees.members.put_at(&position, key, &score.to_le_bytes());
                    trees.reorder(name, old.map(score_order), Some(score_order(score)));
                });
            }
            Ok(change)
        })
    }

    #[cold]
    fn unpack_sorted_set_and_add(&mut self, name: &[u8], score: f64) {
        self.unpack(|trees, name, value| trees.add_scored(name, score_of(value)));
        self.change_trees(|trees| trees.add_scored(name, score));
    }

    /// Puts a member of a packed sorted set at the rank of its score. `index` is its present rank. Returns `false` if a new
    /// member does not fit.
    fn move_packed(&mut self, index: Option<usize>, name: &[u8], score: f64) -> bool {
        let rank = self.rank_by_score(score, name);
        let score = PackedScore::new(score);
        let range = match index {
            None => rank..rank,
            Some(index) if rank == index || rank == index + 1 => {
                if self.overwrite_packed(index, score.as_bytes()) {
                    return true;
                }
                index..index + 1
            }
            Some(index) => {
                self.splice_packed(index..index + 1, None);
                let rank = rank - usize::from(rank > index);
                rank..rank
            }
        };

        self.splice_packed(range, Some((name, score.as_bytes())))
    }

    /// Removes a member of a hash, set or sorted set. Returns whether it existed.
    pub(crate) fn remove(&mut self, name: &[u8]) -> bool {
        if self.is_packed() {
            let Some(index) = self.packed().find(name) else { return false };
            self.splice_packed(index..index + 1, None);
        } else {
            let (position, old) = with_member_key(name, |key| self.trees().members.locate(key));
            let Some(old) = old else { return false };
            let order = (self.kind() == Kind::SortedSet).then(|| score_order(score_of(old)));
            self.change_trees(|trees| {
                trees.members.remove_at(&position);
                trees.reorder(name, order, None);
            });
        }

        if !self.trees().expiries.is_empty() {
            self.set_field_expiry(name, None);
        }
        true
    }

    /// Sets or removes a field's expiry time. Returns whether that changed anything.
    fn set_field_expiry(&mut self, name: &[u8], time_ms: Option<u64>) -> bool {
        let (position, old) = self.trees().expiries.locate(name);
        let old = old.map(number_of);
        if old == time_ms {
            return false;
        }

        self.change_trees(|trees| {
            trees.reorder(name, old, time_ms);
            match time_ms {
                Some(time_ms) => trees.expiries.put_at(&position, name, &time_ms.to_le_bytes()),
                None => trees.expiries.remove_at(&position),
            }
        });
        true
    }

    fn insert(&mut self, rank: usize, value: &[u8]) -> Result<(), Damaged> {
        if rank > self.len() {
            return Err(PAST_THE_END);
        }

        if self.is_packed() {
            if self.splice_packed(rank..rank, Some((&[], value))) {
                return Ok(());
            }
            self.unpack_list();
        }
        self.change_trees(|trees| trees.sequence.insert(rank, value));
        Ok(())
    }

    /// Replaces an existing element of a list.
    pub(crate) fn replace(&mut self, rank: usize, value: &[u8]) {
        if self.is_packed() {
            if self.overwrite_packed(rank, value) || self.splice_packed(rank..rank + 1, Some((&[], value))) {
                return;
            }
            self.unpack_list();
        }
        self.change_trees(|trees| trees.sequence.replace(rank, value));
    }

    #[cold]
    fn unpack_list(&mut self) {
        self.unpack(|trees, _, value| trees.sequence.insert(trees.sequence.len(), value));
    }

    fn cut(&mut self, rank: usize, count: usize) -> Result<(), Damaged> {
        let ranks = rank..rank.checked_add(count).filter(|end| *end <= self.len()).ok_or(PAST_THE_END)?;
        if ranks.is_empty() {
            return Ok(());
        }

        if self.is_packed() {
            self.splice_packed(ranks, None);
        } else if self.kind() == Kind::SortedSet {
            self.cut_trees(|trees, disposal| {
                if ranks.len() > trees.index.len() / 2 {
                    trees.rebuild_members_without(ranks.clone(), disposal);
                } else {
                    trees.remove_members_by_score(ranks.clone());
                }
                trees.index.cut(ranks, disposal);
            });
        } else {
            self.cut_trees(|trees, disposal| trees.sequence.cut(ranks, disposal));
        }
        Ok(())
    }
}

impl Trees {
    /// Adds a member that a sorted set does not have yet.
    fn add_scored(&mut self, name: &[u8], score: f64) {
        with_member_key(name, |key| self.members.put(key, &score.to_le_bytes()));
        self.reorder(name, None, Some(score_order(score)));
    }

    /// Moves a name in the index from one score or time to another. `None` means that it is not in the index.
    fn reorder(&mut self, name: &[u8], old: Option<u64>, new: Option<u64>) {
        if let Some(old) = old {
            with_index_key(old, name, |key| self.index.remove(key));
        }
        if let Some(new) = new {
            with_index_key(new, name, |key| self.index.put(key, &[]));
        }
    }

    /// Removes the members that have these ranks in the index, and leaves the index unchanged.
    fn remove_members_by_score(&mut self, ranks: Range<usize>) {
        let mut cursor = self.index.range(ranks, Direction::Forward);
        while let Some(pair) = cursor.next_parts() {
            with_member_key(cursor.key_from(&pair, ORDER_BYTES), |key| self.members.remove(key));
        }
    }

    /// Has the same result as `remove_members_by_score`, but takes time in proportion to the members that remain.
    fn rebuild_members_without(&mut self, ranks: Range<usize>, disposal: &mut Disposal) {
        disposal.release(&mut self.members);

        for kept in [0..ranks.start, ranks.end..self.index.len()] {
            let mut cursor = self.index.range(kept, Direction::Forward);
            while let Some(pair) = cursor.next_parts() {
                let score = score_from_order(pair.key_start()).to_le_bytes();
                with_member_key(cursor.key_from(&pair, ORDER_BYTES), |key| self.members.put(key, &score));
            }
        }
    }
}
