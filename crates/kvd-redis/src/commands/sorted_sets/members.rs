//! Commands that add, remove or look up members by name.

use kvd_types::{Call, Error, Item, Kind};

use crate::arguments::{Arguments, SYNTAX, float, invalid, is, wrong_arity};

#[derive(Default)]
struct AddOptions {
    only_new: bool,
    only_existing: bool,
    only_greater: bool,
    only_less: bool,
    counts_changes: bool,
    increments: bool,
}

impl AddOptions {
    /// Parses the leading options, and returns the scores and members that follow them.
    fn parse<'a, 'b>(&mut self, mut rest: Arguments<'a, 'b>) -> Result<Arguments<'a, 'b>, Error> {
        while let [option, after @ ..] = rest {
            *match option {
                _ if !option.first().is_some_and(u8::is_ascii_alphabetic) => break,
                _ if is(option, "nx") => &mut self.only_new,
                _ if is(option, "xx") => &mut self.only_existing,
                _ if is(option, "gt") => &mut self.only_greater,
                _ if is(option, "lt") => &mut self.only_less,
                _ if is(option, "ch") => &mut self.counts_changes,
                _ if is(option, "incr") => &mut self.increments,
                _ => break,
            } = true;
            rest = after;
        }

        if rest.is_empty() || !rest.len().is_multiple_of(2) {
            Err(SYNTAX)
        } else if self.only_new && self.only_existing {
            Err(invalid("ERR XX and NX options at the same time are not compatible"))
        } else if u8::from(self.only_new) + u8::from(self.only_greater) + u8::from(self.only_less) > 1 {
            Err(invalid("ERR GT, LT, and/or NX options at the same time are not compatible"))
        } else if self.increments && rest.len() > 2 {
            Err(invalid("ERR INCR option supports a single increment-element pair"))
        } else {
            Ok(rest)
        }
    }

    /// Returns the score to store, or `None` if the options rule out the change.
    fn new_score(&self, old: Option<f64>, supplied: f64) -> Result<Option<f64>, Error> {
        let Some(old) = old else { return Ok((!self.only_existing).then_some(supplied)) };
        match if self.increments { old + supplied } else { supplied } {
            _ if self.only_new => Ok(None),
            new if new.is_nan() => Err(invalid("ERR resulting score is not a number (NaN)")),
            new if self.only_greater && new <= old || self.only_less && new >= old => Ok(None),
            new => Ok(Some(new)),
        }
    }
}

pub(in crate::commands) fn zadd(call: &mut Call) -> Result<(), Error> {
    add(call, AddOptions::default())
}

pub(super) fn zincrby(call: &mut Call) -> Result<(), Error> {
    add(call, AddOptions { increments: true, ..AddOptions::default() })
}

fn add(call: &mut Call, mut options: AddOptions) -> Result<(), Error> {
    let (pairs, _) = options.parse(&call.arguments[2..])?.as_chunks();
    // Redis reports an invalid score before a wrong type.
    let first_error = |error| pairs.iter().find_map(|[score, _]| float(score).err()).unwrap_or(error);
    let draft = call.keys.edit(0, Kind::SortedSet).map_err(first_error)?;

    let mut added = 0;
    let mut updated = 0;
    let mut last_score = None;
    for [score, member] in pairs {
        let supplied = float(score)?;
        // The reply needs the chosen score as it is, because the stored score is never negative zero.
        let change = draft.update_score(member, |old| {
            last_score = options.new_score(old, supplied)?;
            Ok::<_, Error>(last_score)
        })?;
        match (change.old, change.stored()) {
            (_, None) => {}
            (None, Some(_)) => added += 1,
            (Some(_), Some(_)) => updated += 1,
        }
    }

    if added + updated > 0 {
        draft.notify(if options.increments { "zincr" } else { "zadd" });
    }
    if options.increments {
        call.reply.push(last_score.map_or(Item::Null, Item::Double));
    } else {
        call.reply.count(if options.counts_changes { added + updated } else { added });
    }
    Ok(())
}

pub(super) fn zrem(call: &mut Call) -> Result<(), Error> {
    let draft = call.keys.edit(0, Kind::SortedSet)?;
    let removed = call.arguments[2..].iter().filter(|member| draft.remove(member)).count();
    if removed > 0 {
        draft.notify("zrem");
    }
    call.reply.count(removed);
    Ok(())
}

pub(super) fn zcard(call: &mut Call) -> Result<(), Error> {
    call.reply.count(call.keys.get(0, Kind::SortedSet)?.map_or(0, |set| set.len()));
    Ok(())
}

pub(super) fn zscore(call: &mut Call) -> Result<(), Error> {
    let set = call.keys.get(0, Kind::SortedSet)?;
    for member in &call.arguments[2..] {
        call.reply.push(set.and_then(|set| set.score(member)).map_or(Item::Null, Item::Double));
    }
    Ok(())
}

pub(super) fn zmscore(call: &mut Call) -> Result<(), Error> {
    call.reply.push(Item::Array(call.arguments.len() - 2));
    zscore(call)
}

pub(super) fn zrank(call: &mut Call) -> Result<(), Error> {
    rank(call, false)
}

pub(super) fn zrevrank(call: &mut Call) -> Result<(), Error> {
    rank(call, true)
}

fn rank(call: &mut Call, is_reversed: bool) -> Result<(), Error> {
    let with_score = match &call.arguments[3..] {
        [] => false,
        [option] if is(option, "withscore") => true,
        [_] => return Err(SYNTAX),
        _ => return Err(wrong_arity(&call.arguments[0])),
    };

    let member = &call.arguments[2];
    let Some((set, score)) = call.keys.get(0, Kind::SortedSet)?.and_then(|set| Some((set, set.score(member)?))) else {
        call.reply.push(if with_score { Item::NullArray } else { Item::Null });
        return Ok(());
    };

    let rank = set.rank_by_score(score, member);
    let rank = if is_reversed { set.len() - 1 - rank } else { rank };
    if with_score {
        call.reply.push(Item::Array(2));
        call.reply.count(rank);
        call.reply.push(Item::Double(score));
    } else {
        call.reply.count(rank);
    }
    Ok(())
}
