//! A collection made of standard containers, which makes random edits to itself and to a draft.

use std::collections::BTreeMap;
use std::ops::Range;

use fastrand::Rng;
use kvd_collections::{Contents, Direction, Draft, Kind, Pairs, ScoreChange, Section};

type Map = BTreeMap<Vec<u8>, Vec<u8>>;

/// The sizes of random members.
#[derive(Clone, Copy)]
pub(crate) struct Sizes {
    pub(crate) names: usize,
    pub(crate) value_len_max: usize,
    /// Whether a few names and values are larger than a leaf.
    pub(crate) has_large: bool,
}

impl Sizes {
    fn name(self, rng: &mut Rng) -> Vec<u8> {
        let number = rng.usize(..self.names);
        let padding = if self.has_large && number % 97 == 1 { 200 + number % 1_500 } else { number % 3 * 4 };
        if number == 0 { Vec::new() } else { format!("{}{number}", "n".repeat(padding)).into_bytes() }
    }

    fn value(self, rng: &mut Rng) -> Vec<u8> {
        let len_max = if self.has_large && rng.u8(..100) == 0 { 70_000 } else { self.value_len_max };
        vec![rng.u8(..3); rng.usize(..=len_max)]
    }
}

#[derive(Clone, Default)]
pub(crate) struct Model {
    /// The members of a hash, set or sorted set, or the entries of a stream.
    pairs: Map,
    insertion_order: Vec<Vec<u8>>,
    expiries: BTreeMap<Vec<u8>, u64>,
    metadata: Map,
    elements: Vec<Vec<u8>>,
    string: Vec<u8>,
    last_id: u64,
}

fn collect<V>(mut pairs: Pairs<'_, V>) -> Vec<(Vec<u8>, V)> {
    std::iter::from_fn(|| pairs.next_pair().map(|(name, value)| (name.to_vec(), value))).collect()
}

fn borrowed(map: &Map) -> Vec<(Vec<u8>, &[u8])> {
    map.iter().map(|(name, value)| (name.clone(), &value[..])).collect()
}

/// Returns a range that is usually short, and often at an end.
fn random_ranks(rng: &mut Rng, len: usize) -> Range<usize> {
    let count = if rng.u16(..150) == 0 { rng.usize(..=len) } else { rng.usize(..=len.min(3)) };
    let start = [0, len - count, rng.usize(..=len - count)][rng.usize(..3)];
    start..start + count
}

/// Checks a random range in both directions.
fn check_range<T: PartialEq>(rng: &mut Rng, all: &[T], read: impl Fn(Range<usize>, Direction) -> Vec<T>) {
    assert!(read(0..usize::MAX, Direction::Forward) == all);
    let start = rng.usize(..=all.len());
    let ranks = start..rng.usize(start..=all.len());
    assert!(read(ranks.clone(), Direction::Forward) == all[ranks.clone()]);
    assert!(read(ranks.clone(), Direction::Backward).iter().eq(all[ranks].iter().rev()));
}

impl Model {
    fn by_score(&self) -> Vec<(Vec<u8>, f64)> {
        let score = |value: &[u8]| f64::from_le_bytes(value.try_into().unwrap());
        let mut all: Vec<_> = self.pairs.iter().map(|(name, value)| (name.clone(), score(value))).collect();
        all.sort_by(|left, right| left.1.total_cmp(&right.1));
        all
    }

    pub(crate) fn edit(&mut self, draft: &mut Draft<'_>, rng: &mut Rng, sizes: Sizes) {
        let name = sizes.name(rng);
        let value = sizes.value(rng);

        match (draft.kind(), rng.u8(..20)) {
            (Kind::Hash, 0..3) if self.pairs.contains_key(&name) => {
                let time_ms = [None, Some(u64::MAX), Some(rng.u64(..50)), Some(rng.u64(..50))][rng.usize(..4)];
                draft.set_field_expiry(&name, time_ms);
                self.expiries.remove(&name);
                self.expiries.extend(time_ms.map(|time_ms| (name, time_ms)));
            }
            (Kind::Hash | Kind::Set | Kind::SortedSet, 3..8) => {
                assert_eq!(draft.remove(&name), self.pairs.remove(&name).is_some());
                self.expiries.remove(&name);
                self.insertion_order.retain(|other| *other != name);
            }
            (kind @ (Kind::Hash | Kind::Set), _) => {
                let value = if kind == Kind::Set { Vec::new() } else { value };
                let edits = draft.edits().len();
                let is_new = draft.put(&name, &value);
                let old = self.pairs.insert(name.clone(), value.clone());
                assert_eq!((is_new, draft.edits().len() == edits), (old.is_none(), old == Some(value)));
                self.insertion_order.extend((is_new && draft.is_packed()).then_some(name));
            }
            (Kind::SortedSet, 0) if rng.u8(..4) == 0 => {
                let ranks = random_ranks(rng, self.pairs.len());
                for (name, _) in &self.by_score()[ranks.clone()] {
                    self.pairs.remove(name);
                }
                draft.cut(ranks);
            }
            (Kind::SortedSet, 1..3) => {
                let edits = draft.edits().len();
                let chosen = [Ok(None), Err("refused"), Ok(Some(rng.i8(..).into()))][rng.usize(..3)];
                let expected_old = self.pairs.get(&name).map(|old| f64::from_le_bytes(old[..].try_into().unwrap()));
                let change = draft.update_score(&name, |old| {
                    assert_eq!(old, expected_old);
                    chosen
                });
                assert_eq!(change, chosen.map(|new| ScoreChange { old: expected_old, new }));

                let stored = chosen.ok().flatten().filter(|score| expected_old != Some(*score));
                assert_eq!(draft.edits().len() > edits, stored.is_some());
                self.pairs.extend(stored.map(|score| (name, score.to_le_bytes().into())));
            }
            (Kind::SortedSet, _) => {
                let score =
                    [-0.0, f64::INFINITY, f64::NEG_INFINITY, rng.i8(..).into(), rng.f64() - 0.5][rng.usize(..5)];
                let old = self.pairs.insert(name.clone(), (score + 0.0).to_le_bytes().into());
                assert_eq!(draft.set_score(&name, score).map(|old| old.to_le_bytes().into()), old);
            }
            (Kind::List, choice) if choice < 5 || self.elements.len() > sizes.names => {
                let ranks = random_ranks(rng, self.elements.len());
                self.elements.drain(ranks.clone());
                draft.cut(ranks);
            }
            (Kind::List, _) => {
                let rank = random_ranks(rng, self.elements.len()).start.saturating_add(rng.usize(..2)).min(draft.len());
                draft.insert(rank, &value);
                self.elements.insert(rank, value);
            }
            (Kind::Stream, choice) => self.edit_stream(draft, rng, choice, (name, value)),
            (Kind::PagedString, choice) => {
                let offset = if choice < 10 { self.string.len() } else { rng.usize(..sizes.names * 100) };
                draft.write(offset, &value);
                self.string.resize(self.string.len().max(offset + value.len()), 0);
                self.string[offset..][..value.len()].copy_from_slice(&value);
            }
        }
    }

    fn edit_stream(&mut self, draft: &mut Draft<'_>, rng: &mut Rng, choice: u8, (name, value): (Vec<u8>, Vec<u8>)) {
        self.last_id += rng.u64(1..4);
        let id = if choice < 6 { rng.u64(..self.last_id) } else { self.last_id }.to_be_bytes();

        match choice {
            0 => {
                let ranks = random_ranks(rng, self.pairs.len());
                let names: Vec<_> = self.pairs.keys().skip(ranks.start).take(ranks.len()).cloned().collect();
                for name in &names {
                    self.pairs.remove(name);
                }
                draft.cut(ranks);
            }
            1..4 => assert_eq!(draft.remove_in(Section::Entries, &id), self.pairs.remove(&id[..]).is_some()),
            6 => assert_eq!(draft.remove_in(Section::Metadata, &name), self.metadata.remove(&name).is_some()),
            7..10 => {
                draft.put_in(Section::Metadata, &name, &value);
                self.metadata.insert(name, value);
            }
            _ => {
                draft.put_in(Section::Entries, &id, &value);
                self.pairs.insert(id.into(), value);
            }
        }
    }

    /// Compares all read methods of the kind with the model.
    pub(crate) fn check(&self, contents: &Contents, rng: &mut Rng) {
        assert_eq!(contents.len(), self.pairs.len() + self.elements.len() + self.string.len());
        let pair_bytes: usize =
            self.pairs.iter().chain(&self.metadata).map(|(name, value)| name.len() + value.len()).sum();
        let expiry_bytes: usize = self.expiries.keys().map(|name| name.len() + 8).sum();
        let other_bytes = self.elements.iter().map(Vec::len).sum::<usize>() + self.string.len();
        assert_eq!(contents.member_bytes(), pair_bytes + expiry_bytes + other_bytes);

        self.check_expiries(contents, rng);
        match contents.kind() {
            Kind::Hash | Kind::Set => self.check_members(contents, rng),
            Kind::SortedSet => {
                self.check_members(contents, rng);
                let all = self.by_score();
                check_range(rng, &all, |ranks, direction| collect(contents.by_score(ranks, direction)));
                assert!(
                    all.iter().enumerate().all(|(rank, (name, score))| contents.rank_by_score(*score, name) == rank)
                );
                assert_eq!(contents.rank_by_score(-0.0, b""), all.partition_point(|(_, score)| *score < 0.0));
            }
            Kind::List => {
                let all: Vec<_> = self.elements.iter().map(|value| &value[..]).collect();
                check_range(rng, &all, |ranks, direction| contents.elements(ranks, direction).collect());
            }
            Kind::Stream => {
                for (section, map) in [(Section::Entries, &self.pairs), (Section::Metadata, &self.metadata)] {
                    assert_eq!(contents.len_of(section), map.len());
                    check_range(rng, &borrowed(map), |ranks, direction| {
                        collect(contents.range_in(section, ranks, direction))
                    });
                    for (rank, (name, value)) in map.iter().enumerate() {
                        assert!(
                            contents.get_in(section, name) == Some(value) && contents.rank_in(section, name) == rank
                        );
                    }
                }
            }
            Kind::PagedString => {
                let start = rng.usize(..=self.string.len());
                for range in [0..self.string.len(), start..rng.usize(start..=self.string.len())] {
                    assert!(contents.slices(range.clone()).collect::<Vec<_>>().concat() == self.string[range]);
                }
            }
        }
    }

    fn check_members(&self, contents: &Contents, rng: &mut Rng) {
        let expand = |value: &[u8]| match contents.kind() {
            Kind::SortedSet => Contents::decode_score(value).to_le_bytes().to_vec(),
            _ => value.to_vec(),
        };
        assert!(self.pairs.iter().all(|(name, value)| contents.get(name).map(expand).as_ref() == Some(value)));
        assert!(contents.get(b"?").is_none());

        let mut scanned = Vec::new();
        let mut cursor = Some(0);
        while let Some(current) = cursor {
            let (ranks, next) = contents.scan(current, rng.usize(..50));
            scanned.extend(collect(contents.members(ranks)));
            cursor = Some(next).filter(|next| *next != 0);
        }

        if contents.is_packed() && contents.kind() != Kind::SortedSet {
            assert!(scanned.iter().map(|(name, _)| name).eq(&self.insertion_order));
        }
        scanned.sort();
        assert!(scanned.into_iter().map(|(name, value)| (name, expand(value))).eq(self.pairs.clone()));
    }

    fn check_expiries(&self, contents: &Contents, rng: &mut Rng) {
        let mut all: Vec<_> = self.expiries.clone().into_iter().collect();
        all.sort_by_key(|(_, time_ms)| *time_ms);
        assert!(collect(contents.fields_by_expiry(0..usize::MAX)) == all);
        for time_ms in [rng.u64(..50), u64::MAX] {
            assert_eq!(
                contents.fields_expired_by(time_ms),
                all.partition_point(|(_, expiry_ms)| *expiry_ms <= time_ms)
            );
        }
        assert!(self.pairs.keys().all(|name| contents.field_expiry(name) == self.expiries.get(name).copied()));
    }

    /// Returns the names of a packed collection in their order, or `None` if it is not packed or has no names.
    pub(crate) fn packed_names(contents: &Contents) -> Option<Vec<Vec<u8>>> {
        let has_names = contents.is_packed() && contents.kind() != Kind::List;
        has_names.then(|| collect(contents.members(0..usize::MAX)).into_iter().map(|(name, _)| name).collect())
    }
}
