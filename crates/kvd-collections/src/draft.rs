//! Builds the next version of a collection, and records the edits that lead to it.

use std::convert::Infallible;
use std::ops::{Deref, Range};

use crate::change::Put;
use crate::keys::score_of;
use crate::pieces::UNPACKED;
use crate::version::Version;
use crate::{Collection, CollectionRef, Contents, Damaged, Edit, Kind, MemoryAccount, ScoreChange, Section, decode};

/// A collection that is being changed. Its read methods show the changes so far. A method that changes nothing records no edit.
///
/// The edit methods panic if they do not fit the kind of the collection, or get a rank past its end.
pub struct Draft<'b> {
    contents: Version<'b>,
    edits: Vec<u8>,
}

impl Deref for Draft<'_> {
    type Target = Contents;

    #[inline]
    fn deref(&self) -> &Contents {
        &self.contents
    }
}

impl Draft<'static> {
    /// Starts an empty collection.
    pub fn new(kind: Kind, account: &MemoryAccount) -> Draft<'static> {
        Draft { contents: Version::new(kind, account), edits: Vec::new() }
    }

    /// Starts an empty collection in the form that the `first` of [`Collection::exact_pieces`] asks for. The caller must then
    /// replay all pieces.
    pub fn for_exact_pieces(kind: Kind, first: &[u8], account: &MemoryAccount) -> Draft<'static> {
        let mut draft = Draft::new(kind, account);
        if draft.is_packed() && decode(first).next() == Some(Ok(UNPACKED)) {
            draft.contents.drop_packed();
        }
        draft
    }

    /// Works like [`Draft::after`], but edits the nodes in place that no other version shares.
    #[inline]
    pub fn taking(base: Collection, account: &MemoryAccount) -> Draft<'static> {
        Draft { contents: Version::taking(base.0, account), edits: Vec::new() }
    }
}

impl<'b> Draft<'b> {
    /// Starts the version that follows `base`. It stays in the account of a base with trees, and otherwise joins `account`.
    #[inline]
    pub fn after(base: impl Into<CollectionRef<'b>>, account: &'b MemoryAccount) -> Draft<'b> {
        let contents = match base.into() {
            CollectionRef::Allocated(base) if base.has_trees() => Version::Allocated(base.0.clone()),
            base => Version::Borrowed(base.contents(), account),
        };
        Draft { contents, edits: Vec::new() }
    }

    /// Returns the encoded edits so far.
    #[inline]
    pub fn edits(&self) -> &[u8] {
        &self.edits
    }

    /// Returns the new version and its encoded edits.
    pub fn finish(self) -> (Collection, Vec<u8>) {
        (Collection(self.contents.finish()), self.edits)
    }

    /// Applies encoded edits without recording them. After an error, the draft must be dropped.
    pub fn replay(&mut self, edits: &[u8]) -> Result<(), Damaged> {
        decode(edits).try_for_each(|edit| self.contents.apply(edit?).map(drop))
    }

    /// Sets a hash's field and keeps its expiry time, or adds a set's member with an empty value. Returns whether it is new.
    pub fn put(&mut self, name: &[u8], value: &[u8]) -> bool {
        assert!(self.kind() == Kind::Hash || self.kind() == Kind::Set && value.is_empty(), "expected a hash or a set");
        let effect = self.contents.put(name, value);
        if effect != Put::Unchanged {
            Edit::Put { section: Section::Members, name, value }.encode(&mut self.edits);
        }
        effect == Put::Added
    }

    /// Removes a member of a hash, set or sorted set. Returns whether it existed.
    pub fn remove(&mut self, name: &[u8]) -> bool {
        self.record(Edit::Remove { section: Section::Members, name })
    }

    /// Sets or removes the expiry time of an existing field.
    pub fn set_field_expiry(&mut self, name: &[u8], time_ms: Option<u64>) {
        let section = Section::FieldExpiries;
        match time_ms {
            Some(time_ms) => self.record(Edit::Put { section, name, value: &time_ms.to_le_bytes() }),
            None => self.record(Edit::Remove { section, name }),
        };
    }

    /// Sets the score of a sorted set's member, and returns its previous score.
    pub fn set_score(&mut self, name: &[u8], score: f64) -> Option<f64> {
        let Ok(change) = self.update_score(name, |_| Ok::<_, Infallible>(Some(score)));
        change.old
    }

    /// Passes the score of a sorted set's member to `choose`, and stores the score that it returns. The member is looked up once.
    /// Nothing changes if `choose` returns `None` or an error.
    #[inline]
    pub fn update_score<E>(
        &mut self,
        name: &[u8],
        choose: impl FnOnce(Option<f64>) -> Result<Option<f64>, E>,
    ) -> Result<ScoreChange, E> {
        assert!(self.kind() == Kind::SortedSet, "expected a sorted set");
        let change = self.contents.update_score(name, |old| {
            let new = choose(old)?;
            assert!(!new.is_some_and(f64::is_nan), "expected a score that is a number");
            // The addition turns negative zero into zero.
            Ok(new.map(|score| score + 0.0))
        })?;

        if let Some(score) = change.stored() {
            Edit::Put { section: Section::Members, name, value: &score.to_le_bytes() }.encode(&mut self.edits);
        }
        Ok(change)
    }

    /// Inserts an element into a list.
    pub fn insert(&mut self, rank: usize, value: &[u8]) {
        self.record(Edit::Insert { rank, value });
    }

    /// Replaces an element of a list.
    pub fn replace(&mut self, rank: usize, value: &[u8]) {
        assert!(self.kind() == Kind::List && rank < self.len(), "expected a rank in a list");
        self.contents.replace(rank, value);

        Edit::Cut { rank, count: 1 }.encode(&mut self.edits);
        Edit::Insert { rank, value }.encode(&mut self.edits);
    }

    /// Gives elements to an empty list.
    pub fn fill_list(&mut self, elements: &[&[u8]]) {
        assert!(self.kind() == Kind::List, "expected a list");
        self.contents.fill_list(elements);

        for (rank, value) in elements.iter().enumerate() {
            Edit::Insert { rank, value }.encode(&mut self.edits);
        }
    }

    /// Gives members to an empty set. Their names must be distinct.
    pub fn fill_set<'m>(&mut self, names: impl Iterator<Item = &'m [u8]>) {
        assert!(self.kind() == Kind::Set, "expected a set");
        let members: Vec<_> = names.map(|name| (name, [])).collect();

        self.contents.fill_set(&members);
        self.record_members(&members);
    }

    /// Gives members to an empty sorted set, in any order. Their names must be distinct.
    pub fn fill_sorted_set<'m>(&mut self, members: impl Iterator<Item = (&'m [u8], f64)>) {
        assert!(self.kind() == Kind::SortedSet, "expected a sorted set");
        let mut members: Vec<_> = members.map(|(name, score)| (name, (score + 0.0).to_le_bytes())).collect();
        assert!(members.iter().all(|(_, score)| !score_of(score).is_nan()), "expected scores that are numbers");
        members.sort_unstable_by(|one, other| {
            score_of(&one.1).total_cmp(&score_of(&other.1)).then_with(|| one.0.cmp(other.0))
        });

        self.contents.fill_sorted_set(&members);
        self.record_members(&members);
    }

    fn record_members<const N: usize>(&mut self, members: &[(&[u8], [u8; N])]) {
        for (name, value) in members {
            Edit::Put { section: Section::Members, name, value }.encode(&mut self.edits);
        }
    }

    /// Removes elements of a list, members of a sorted set or entries of a stream. It takes logarithmic time. In a sorted set,
    /// it visits either the removed or the remaining members, whichever are fewer.
    pub fn cut(&mut self, ranks: Range<usize>) {
        if !ranks.is_empty() {
            self.record(Edit::Cut { rank: ranks.start, count: ranks.len() });
        }
    }

    /// Adds or replaces a pair of a stream.
    pub fn put_in(&mut self, section: Section, name: &[u8], value: &[u8]) {
        self.record(Edit::Put { section, name, value });
    }

    /// Removes a pair of a stream. Returns whether it existed.
    pub fn remove_in(&mut self, section: Section, name: &[u8]) -> bool {
        self.record(Edit::Remove { section, name })
    }

    /// Writes to a paged string, which is first padded with zeros up to `offset`. The string must stay within 4 GiB.
    pub fn write(&mut self, offset: usize, bytes: &[u8]) {
        self.record(Edit::Write { offset, bytes });
    }

    /// Records a keyspace notification. This makes the draft count as changed, even without other edits.
    pub fn notify(&mut self, event: &str) {
        Edit::Event(event).encode(&mut self.edits);
    }

    /// Applies and records an edit of any kind. Returns whether it changed the collection, or an error if it does not fit.
    #[inline(always)]
    pub fn apply(&mut self, edit: Edit<'_>) -> Result<bool, Damaged> {
        let has_changed = self.contents.apply(edit)?;
        if has_changed {
            edit.encode(&mut self.edits);
        }
        Ok(has_changed)
    }

    // Inlining resolves the kind of the edit at compile time.
    #[inline(always)]
    fn record(&mut self, edit: Edit<'_>) -> bool {
        self.apply(edit).unwrap_or_else(|damaged| panic!("{damaged}"))
    }
}
