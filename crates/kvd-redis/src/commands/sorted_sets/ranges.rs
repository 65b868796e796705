//! Commands that read, count, copy or remove an interval of members.

use std::ops::Range;

use kvd_types::collections::{Contents, Direction};
use kvd_types::{Call, Error, Item, Kind};

use super::interval::{By, Interval};
use super::{member, start_members, store};
use crate::arguments::{Arguments, SYNTAX, integer, invalid, is};
use crate::members::{Strings, charge_bytes, charge_share, reserve_items};

/// The arguments of ZRANGE and its variants.
struct Query<'a> {
    interval: Interval<'a>,
    direction: Direction,
    offset: i64,
    /// The maximum number of members. A negative number means no limit.
    limit: i64,
    with_scores: bool,
}

impl<'a> Query<'a> {
    /// Parses the arguments that follow the source key. `variant` is what the name of a command like ZREVRANGE implies.
    fn parse(arguments: Arguments<'a, '_>, variant: Option<(By, Direction)>, stores: bool) -> Result<Query<'a>, Error> {
        let (mut by, mut direction) = variant.unzip();
        let mut offset = 0;
        let mut limit = -1;
        let mut with_scores = false;
        let mut rest = &arguments[2..];
        while let Some(option) = rest.split_off_first() {
            match rest {
                _ if !stores && is(option, "withscores") => with_scores = true,
                [first, count, after @ ..] if is(option, "limit") => {
                    offset = integer(first)?;
                    limit = integer(count)?;
                    rest = after;
                }
                _ if direction.is_none() && is(option, "rev") => direction = Some(Direction::Backward),
                _ if by.is_none() && is(option, "bylex") => by = Some(By::Name),
                _ if by.is_none() && is(option, "byscore") => by = Some(By::Score),
                _ => return Err(SYNTAX),
            }
        }

        let by = by.unwrap_or(By::Rank);
        let direction = direction.unwrap_or(Direction::Forward);
        let first = &arguments[0];
        let second = &arguments[1];
        let interval = match (by, direction) {
            (By::Rank, _) if limit != -1 => {
                return Err(invalid(
                    "ERR syntax error, LIMIT is only supported in combination with either BYSCORE or BYLEX",
                ));
            }
            (By::Name, _) if with_scores => {
                return Err(invalid("ERR syntax error, WITHSCORES not supported in combination with BYLEX"));
            }
            (By::Rank, _) | (_, Direction::Forward) => Interval::parse(by, first, second)?,
            (_, Direction::Backward) => Interval::parse(by, second, first)?,
        };
        Ok(Query { interval, direction, offset, limit, with_scores })
    }

    fn ranks(&self, set: &Contents) -> Range<usize> {
        let all = self.interval.ranks(set);
        let skipped = usize::try_from(self.offset).unwrap_or(usize::MAX).min(all.len());
        let len = usize::try_from(self.limit).unwrap_or(usize::MAX).min(all.len() - skipped);

        match (&self.interval, self.direction) {
            (Interval::Indexes(..), Direction::Forward) => all,
            (Interval::Indexes(..), Direction::Backward) => set.len() - all.end..set.len() - all.start,
            (Interval::Between(..), Direction::Forward) => all.start + skipped..all.start + skipped + len,
            (Interval::Between(..), Direction::Backward) => all.end - skipped - len..all.end - skipped,
        }
    }
}

/// Runs ZRANGE, or the variant that has this kind of interval and this direction.
pub(super) fn read(call: &mut Call, variant: Option<(By, Direction)>) -> Result<(), Error> {
    let query = Query::parse(&call.arguments[2..], variant, false)?;
    let Some(set) = call.keys.get(0, Kind::SortedSet)? else {
        call.reply.push(Item::Array(0));
        return Ok(());
    };

    let ranks = query.ranks(set);
    call.keys.charge(ranks.len())?;
    start_members(call.reply, ranks.len(), query.with_scores);
    let mut pairs = set.by_score(ranks, query.direction);
    while let Some((name, score)) = pairs.next_pair() {
        charge_bytes(call.keys, name.len())?;
        member(call.reply, name, score, query.with_scores);
    }
    Ok(())
}

pub(super) fn zrangestore(call: &mut Call) -> Result<(), Error> {
    let query = Query::parse(&call.arguments[3..], None, true)?;

    let set = call.keys.get(1, Kind::SortedSet)?;
    let ranks = set.map_or(0..0, |set| query.ranks(set));
    call.keys.charge(ranks.len())?;

    let mut names = Strings::with_capacity(ranks.len());
    reserve_items::<f64>(ranks.len())?;
    let mut scores = Vec::with_capacity(ranks.len());
    if let Some(set) = set {
        let mut pairs = set.by_score(ranks, Direction::Forward);
        while let Some((name, score)) = pairs.next_pair() {
            charge_bytes(call.keys, name.len())?;
            names.push(name)?;
            scores.push(score);
        }
    }

    store(call, 0, names.iter().zip(scores), "zrangestore")
}

/// Runs ZCOUNT or ZLEXCOUNT.
pub(super) fn count(call: &mut Call, by: By) -> Result<(), Error> {
    let interval = Interval::parse(by, &call.arguments[2], &call.arguments[3])?;
    call.reply.count(call.keys.get(0, Kind::SortedSet)?.map_or(0, |set| interval.ranks(set).len()));
    Ok(())
}

/// Runs ZREMRANGEBYRANK, ZREMRANGEBYSCORE or ZREMRANGEBYLEX.
pub(super) fn remove(call: &mut Call, by: By) -> Result<(), Error> {
    let interval = Interval::parse(by, &call.arguments[2], &call.arguments[3])?;
    let ranks = call.keys.get(0, Kind::SortedSet)?.map_or(0..0, |set| interval.ranks(set));
    charge_share(call.keys, call.keys.get(0, Kind::SortedSet)?, ranks.len())?;

    call.reply.count(ranks.len());
    if !ranks.is_empty() {
        let draft = call.keys.edit(0, Kind::SortedSet)?;
        draft.cut(ranks);
        draft.notify(match by {
            By::Rank => "zremrangebyrank",
            By::Score => "zremrangebyscore",
            By::Name => "zremrangebylex",
        });
    }
    Ok(())
}
