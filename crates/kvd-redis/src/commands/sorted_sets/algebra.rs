//! Unions, intersections and differences. A source may also be a set, whose members then have the score 1.

use std::borrow::Cow;
use std::collections::HashMap;
use std::ops::Range;

use kvd_types::collections::Contents;
use kvd_types::{Call, Error, Kind, Operands};

use super::{member, start_members, store};
use crate::arguments::{Arguments, SYNTAX, float, integer, invalid, is};
use crate::members::{RESERVED_NAMES_MAX, Strings, charge_all, charge_bytes, push, reserve_items};
use crate::ordering::{Keyed, number_key, sort_first};

/// Receives a member and its score, and returns whether to continue.
type Visit<'v> = dyn FnMut(&[u8], f64) -> Result<bool, Error> + 'v;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Operator {
    Union,
    Intersection,
    Difference,
}

/// The destination of the resulting members.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Output {
    Reply,
    Store,
    Count,
}

#[derive(Clone, Copy)]
enum Aggregate {
    Sum,
    Min,
    Max,
}

impl Aggregate {
    fn apply(self, total: f64, score: f64) -> f64 {
        match self {
            Aggregate::Sum => zero_if_nan(total + score),
            Aggregate::Min => total.min(score),
            Aggregate::Max => total.max(score),
        }
    }
}

fn zero_if_nan(score: f64) -> f64 {
    if score.is_nan() { 0.0 } else { score + 0.0 }
}

struct Source<'c> {
    contents: Option<&'c Contents>,
    weight: f64,
}

impl Source<'_> {
    fn len(&self) -> usize {
        self.contents.map_or(0, Contents::len)
    }

    /// Returns the weighted score of a member with this stored value. It is NaN for zero times infinity.
    fn score(&self, value: &[u8]) -> f64 {
        let score = if value.is_empty() { 1.0 } else { Contents::decode_score(value) };
        score * self.weight
    }
}

/// Returns the positions of the source keys, whose number is at `count_at`.
pub(super) fn source_positions(arguments: Arguments<'_, '_>, count_at: usize) -> Result<Range<usize>, Error> {
    match integer(&arguments[count_at])? {
        ..1 => {
            let name = String::from_utf8_lossy(&arguments[0]).to_lowercase();
            Err(Error::Invalid(format!("ERR at least 1 input key is needed for '{name}' command").into()))
        }
        count if count >= (arguments.len() - count_at) as i64 => Err(SYNTAX),
        count => Ok(count_at + 1..count_at + 1 + count as usize),
    }
}

struct Query<'c> {
    operator: Operator,
    sources: Vec<Source<'c>>,
    aggregate: Aggregate,
    with_scores: bool,
    /// The count at which ZINTERCARD stops, or zero for no limit.
    limit: u64,
}

impl<'c> Query<'c> {
    fn parse(
        operands: &'c Operands<'_>,
        arguments: Arguments<'_, '_>,
        operator: Operator,
        output: Output,
    ) -> Result<Query<'c>, Error> {
        let first = usize::from(output == Output::Store);
        let source = |at| match operands.any_collection(at)? {
            Some(contents) if !matches!(contents.kind(), Kind::Set | Kind::SortedSet) => Err(Error::WrongType),
            contents => Ok(Source { contents, weight: 1.0 }),
        };
        let mut sources = (first..operands.count()).map(source).collect::<Result<Vec<_>, _>>()?;

        let mut aggregate = Aggregate::Sum;
        let mut with_scores = false;
        let mut limit = 0;
        let aggregates = operator != Operator::Difference && output != Output::Count;
        let mut rest = &arguments[2 + operands.count()..];
        while let Some(option) = rest.split_off_first() {
            if aggregates && is(option, "weights") {
                let weights = rest.split_off(..sources.len()).ok_or(SYNTAX)?;
                for (source, weight) in sources.iter_mut().zip(weights) {
                    source.weight = float(weight).map_err(|_| invalid("ERR weight value is not a float"))?;
                }
            } else if aggregates && is(option, "aggregate") {
                aggregate = match rest.split_off_first() {
                    Some(name) if is(name, "sum") => Aggregate::Sum,
                    Some(name) if is(name, "min") => Aggregate::Min,
                    Some(name) if is(name, "max") => Aggregate::Max,
                    _ => return Err(SYNTAX),
                };
            } else if output == Output::Reply && is(option, "withscores") {
                with_scores = true;
            } else if output == Output::Count && is(option, "limit") {
                let number = integer(rest.split_off_first().ok_or(SYNTAX)?).ok();
                limit =
                    number.and_then(|number| number.try_into().ok()).ok_or(invalid("ERR LIMIT can't be negative"))?;
            } else {
                return Err(SYNTAX);
            }
        }

        if operator != Operator::Difference {
            // An intersection scans the smallest source. A union needs the order too, so that sums are rounded as in Redis.
            sources.sort_by_key(Source::len);
        }
        Ok(Query { operator, sources, aggregate, with_scores, limit })
    }

    /// Returns the number of members that the result is likely to reach.
    fn len_estimate(&self) -> usize {
        match self.operator {
            Operator::Union => self.sources.iter().rev().take(2).map(Source::len).sum(),
            Operator::Intersection | Operator::Difference => self.sources[0].len(),
        }
    }

    /// Visits the resulting members in no particular order, for as long as `visit` returns `true`.
    fn run(&self, operands: &Operands<'_>, visit: &mut Visit<'_>) -> Result<(), Error> {
        if self.operator == Operator::Union {
            for (name, score) in self.union(operands)? {
                if !visit(&name, score)? {
                    break;
                }
            }
            return Ok(());
        }

        // The sources of an intersection are sorted by length, so the first one is missing if any is.
        let (first, others) = self.sources.split_first().expect("there is at least one source");
        let Some(candidates) = first.contents else { return Ok(()) };
        if self.limit == 0 {
            operands.charge(first.len())?;
        }
        let mut others: Vec<_> =
            others.iter().filter_map(|source| Some((source, source.contents?.finder(candidates)))).collect();

        let mut members = candidates.members(0..candidates.len());
        while let Some((name, value)) = members.next_pair() {
            operands.charge(others.len() + usize::from(self.limit > 0))?;
            charge_bytes(operands, name.len() * self.sources.len())?;

            let score = zero_if_nan(first.score(value));
            let mut scores =
                others.iter_mut().map(|(source, finder)| finder.get(name).map(|value| source.score(value)));
            let total = if self.operator == Operator::Intersection {
                scores.try_fold(score, |total, score| Some(self.aggregate.apply(total, score?)))
            } else {
                scores.all(|score| score.is_none()).then_some(score)
            };
            if let Some(total) = total
                && !visit(name, total + 0.0)?
            {
                break;
            }
        }
        Ok(())
    }

    fn union(&self, operands: &Operands<'_>) -> Result<HashMap<Cow<'c, [u8]>, f64>, Error> {
        for contents in self.sources.iter().filter_map(|source| source.contents) {
            charge_all(operands, contents)?;
        }

        // A hash table is about half empty.
        let reserve_table = |len: usize| reserve_items::<(Cow<[u8]>, f64)>(2 * len);
        reserve_table(self.len_estimate())?;
        let mut totals = HashMap::with_capacity(self.len_estimate());
        for source in &self.sources {
            let Some(contents) = source.contents else { continue };
            for (name, value) in contents.members(0..contents.len()).detached() {
                if totals.len() == totals.capacity() {
                    reserve_table(totals.len())?;
                }
                operands.charge(0)?;

                let score = zero_if_nan(source.score(value));
                totals.entry(name).and_modify(|total| *total = self.aggregate.apply(*total, score)).or_insert(score);
            }
        }
        Ok(totals)
    }
}

/// Runs ZUNION, ZINTER, ZDIFF, their variants that store the result, or ZINTERCARD.
pub(super) fn combine(call: &mut Call, operator: Operator, output: Output) -> Result<(), Error> {
    let query = Query::parse(call.keys, call.arguments, operator, output)?;
    if output == Output::Count {
        let mut count = 0;
        query.run(call.keys, &mut |_, _| {
            count += 1;
            Ok(count != query.limit)
        })?;
        call.reply.count(count as usize);
        return Ok(());
    }

    let capacity = query.len_estimate().min(RESERVED_NAMES_MAX);
    let mut names = Strings::with_capacity(capacity);
    let mut scores = Vec::with_capacity(capacity);
    query.run(call.keys, &mut |name, score| {
        names.push(name)?;
        push(&mut scores, score)?;
        Ok(true)
    })?;

    reserve_items::<Keyed>(scores.len())?;
    let mut order: Vec<Keyed> = scores.iter().map(|score| number_key(*score)).zip(0..).collect();
    sort_first(&mut order, names.len(), &|one, other| names.get(one).cmp(names.get(other)));
    let members = order.iter().map(|(_, index)| (names.get(*index), scores[*index]));

    match operator {
        _ if output == Output::Reply => {
            start_members(call.reply, members.len(), query.with_scores);
            for (name, score) in members {
                member(call.reply, name, score, query.with_scores);
            }
            Ok(())
        }
        Operator::Union => store(call, 0, members, "zunionstore"),
        Operator::Intersection => store(call, 0, members, "zinterstore"),
        Operator::Difference => store(call, 0, members, "zdiffstore"),
    }
}
