//! Unions, intersections and differences. A source may also be a set, whose members then have the score 1.

use std::collections::HashMap;
use std::ops::Range;

use kvd_types::collections::{Contents, Direction};
use kvd_types::{Call, Error, Kind, Operands};

use super::{member, start_members, store};
use crate::arguments::{Arguments, SYNTAX, float, integer, invalid, is};
use crate::members::{charge_all, charge_bytes};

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

/// Gets a member and its score, and returns whether to continue.
type Visit<'v> = dyn FnMut(&[u8], f64) -> Result<bool, Error> + 'v;

impl Source<'_> {
    fn len(&self) -> usize {
        self.contents.map_or(0, Contents::len)
    }

    /// Returns a member's weighted score, which is NaN for zero times infinity.
    fn score(&self, name: &[u8]) -> Option<f64> {
        let contents = self.contents?;
        let score = if contents.kind() == Kind::Set { contents.get(name).map(|_| 1.0) } else { contents.score(name) };
        score.map(|score| score * self.weight)
    }

    /// Visits the members with their weighted scores.
    fn each(&self, visit: &mut Visit<'_>) -> Result<(), Error> {
        let Some(contents) = self.contents else { return Ok(()) };
        if contents.kind() == Kind::Set {
            let mut pairs = contents.members(0..contents.len());
            while let Some((name, _)) = pairs.next_pair()
                && visit(name, zero_if_nan(self.weight))?
            {}
        } else {
            let mut pairs = contents.by_score(0..contents.len(), Direction::Forward);
            while let Some((name, score)) = pairs.next_pair()
                && visit(name, zero_if_nan(score * self.weight))?
            {}
        }
        Ok(())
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

    /// Visits the resulting members in no particular order.
    fn run(&self, operands: &Operands<'_>, visit: &mut Visit<'_>) -> Result<(), Error> {
        let (first, others) = self.sources.split_first().expect("there is at least one source");
        if self.operator == Operator::Union {
            return self.union(operands)?.into_iter().try_for_each(|(name, score)| visit(&name, score).map(drop));
        }

        if self.limit == 0 {
            operands.charge(first.len())?;
        }
        first.each(&mut |name, score| {
            operands.charge(others.len() + usize::from(self.limit > 0))?;
            charge_bytes(operands, name.len() * self.sources.len())?;
            let total = if self.operator == Operator::Intersection {
                others.iter().try_fold(score, |total, source| Some(self.aggregate.apply(total, source.score(name)?)))
            } else {
                others.iter().all(|source| source.score(name).is_none()).then_some(score)
            };
            total.map_or(Ok(true), |total| visit(name, total + 0.0))
        })
    }

    fn union(&self, operands: &Operands<'_>) -> Result<HashMap<Vec<u8>, f64>, Error> {
        for contents in self.sources.iter().filter_map(|source| source.contents) {
            charge_all(operands, contents)?;
        }

        let mut totals = HashMap::new();
        for source in &self.sources {
            source.each(&mut |name, score| {
                match totals.get_mut(name) {
                    Some(total) => *total = self.aggregate.apply(*total, score),
                    None => _ = totals.insert(name.to_vec(), score),
                }
                Ok(true)
            })?;
        }
        Ok(totals)
    }
}

/// Runs ZUNION, ZINTER, ZDIFF, their variants that store the result, or ZINTERCARD.
pub(super) fn combine(call: &mut Call, operator: Operator, output: Output) -> Result<(), Error> {
    let query = Query::parse(call.keys, call.arguments, operator, output)?;

    let mut members = Vec::new();
    let mut count = 0;
    query.run(call.keys, &mut |name, score| {
        if output != Output::Count {
            members.push((name.to_vec(), score));
        }
        count += 1;
        Ok(count != query.limit)
    })?;
    members.sort_unstable_by(|a, b| a.1.total_cmp(&b.1).then_with(|| a.0.cmp(&b.0)));

    match (output, operator) {
        (Output::Count, _) => call.reply.count(count as usize),
        (Output::Reply, _) => {
            start_members(call.reply, members.len(), query.with_scores);
            for (name, score) in &members {
                member(call.reply, name, *score, query.with_scores);
            }
        }
        (Output::Store, Operator::Union) => store(call, 0, members, "zunionstore"),
        (Output::Store, Operator::Intersection) => store(call, 0, members, "zinterstore"),
        (Output::Store, Operator::Difference) => store(call, 0, members, "zdiffstore"),
    }
    Ok(())
}
