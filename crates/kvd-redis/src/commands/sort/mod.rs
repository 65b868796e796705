//! SORT and SORT_RO, which order the elements of a list, set or sorted set.

mod options;
mod pattern;

use std::borrow::Cow;
use std::cmp::Ordering;
use std::ops::Range;

use kvd_types::collections::{Contents, Direction, Draft};
use kvd_types::{Call, Error, Item, Kind, Operands};

use self::options::Options;
use self::pattern::resolve;
use crate::arguments::{Arguments, float, invalid};
use crate::members::{
    RESERVED_NAMES_MAX, Strings, charge_all, charge_bytes, charge_member, reserve_collection, reserve_items, visit_set,
};
use crate::ordering::{Keyed, number_key, sort_first, string_keys};
use crate::spec::{CommandSpec, commands};

pub(super) const COMMANDS: &[CommandSpec] = commands! {
    "sort" -2 [WRITE DENYOOM MOVABLE_KEYS] (ONE.found_by(keys)) Generic "1.0.0" "O(N log N)"
        "key [BY pattern] [LIMIT offset count] [GET pattern [GET pattern ...]] [ASC | DESC] [ALPHA] [STORE destination]"
        "Sort a list, set or sorted set, and return or store the result." Sort(sort, sort_in_script);
    "sort_ro" -2 [READ MOVABLE_KEYS] ONE Generic "7.0.0" "O(N log N)"
        "key [BY pattern] [LIMIT offset count] [GET pattern [GET pattern ...]] [ASC | DESC] [ALPHA]"
        "Sort a list, set or sorted set, and return the result." Sort(sort, sort_in_script);
};

/// The limit on a stored result and on the weights. Patterns can make both far larger than the stored data.
const STORED_BYTES_MAX: usize = 512 << 20;

/// The size of the values from which a stored list is built in one step.
const FILLED_BYTES_MAX: usize = 4 << 20;

fn keys(arguments: Arguments) -> Result<Vec<(usize, bool)>, Error> {
    let destination = Options::parse(arguments)?.destination_at.map(|at| (at, true));
    Ok([(1, false)].into_iter().chain(destination).collect())
}

fn sort(call: &mut Call) -> Result<(), Error> {
    let options = Options::parse(call.arguments)?;
    sort_with(call, options)
}

/// Runs SORT or SORT_RO for a script.
fn sort_in_script(call: &mut Call) -> Result<(), Error> {
    let options = Options { is_in_script: true, ..Options::parse(call.arguments)? };
    sort_with(call, options)
}

fn sort_with(call: &mut Call, mut options: Options) -> Result<(), Error> {
    let (elements, window) = read_source(call.keys, &mut options)?;
    reserve_items::<Keyed>(elements.len())?;
    let order = if options.keeps_order {
        (0..window.end).map(|index| (0, index)).collect()
    } else if options.is_alphabetic {
        order_by_text(call.keys, &elements, window.end, &options)?
    } else {
        order_by_number(call.keys, &elements, window.end, &options)?
    };

    let patterns = if options.gets.is_empty() { &[&b"#"[..]] } else { &options.gets[..] };
    let total = window.len() * patterns.len();
    let selected = order[window].iter().map(|(_, index)| elements.get(*index));
    let lookups = selected.flat_map(|element| patterns.iter().map(move |pattern| (element, *pattern)));
    if options.destination_at.is_some() {
        return store(call, lookups, total);
    }

    call.reply.push(Item::Array(total));
    for (element, pattern) in lookups {
        if call.reply.is_incomplete() {
            break;
        }
        charge_member(call.keys, element.len())?;
        call.reply.bytes_or_null(resolve(call.keys, pattern, element)?.as_deref());
    }
    Ok(())
}

/// Replaces the second key with a list of the values for `total` elements and patterns.
fn store<'e>(call: &mut Call, lookups: impl Iterator<Item = (&'e [u8], &'e [u8])>, total: usize) -> Result<(), Error> {
    call.keys.replace(1, Kind::List);
    call.reply.count(total);

    // The first values are added at once. Further ones are appended, which needs no temporary memory for each of them.
    let mut lookups = lookups.fuse();
    let mut first_values = Strings::with_capacity(total.min(RESERVED_NAMES_MAX));
    let mut first_bytes = 0;
    while first_bytes < FILLED_BYTES_MAX
        && let Some((element, pattern)) = lookups.next()
    {
        charge_member(call.keys, element.len())?;
        let value = resolve(call.keys, pattern, element)?;
        let value = value.as_deref().unwrap_or_default();
        first_values.push(value)?;
        first_bytes += value.len() + size_of::<&[u8]>();
    }
    reserve_collection(Kind::List, first_values.len(), first_values.bytes())?;
    let list = call.keys.edit(1, Kind::List)?;
    list.fill_list(&first_values.iter().collect::<Vec<_>>());
    check_size(list)?;

    for (element, pattern) in lookups {
        charge_member(call.keys, element.len())?;
        let value = resolve(call.keys, pattern, element)?;
        let list = call.keys.edit(1, Kind::List)?;
        list.insert(list.len(), value.as_deref().unwrap_or_default());
        check_size(list)?;
    }

    if total > 0 {
        call.keys.edit(1, Kind::List)?.notify("sortstore");
    }
    Ok(())
}

fn check_size(list: &Draft<'_>) -> Result<(), Error> {
    if list.edits().len() > STORED_BYTES_MAX {
        return Err(invalid("ERR the result of SORT is larger than 512 MiB; store a part of it with LIMIT"));
    }
    Ok(())
}

/// Returns the elements, and the ranks that LIMIT selects once the elements are in the requested order.
fn read_source(operands: &Operands, options: &mut Options) -> Result<(Strings, Range<usize>), Error> {
    let Some(source) = operands.any_collection(0)? else { return Ok((Strings::with_capacity(0), 0..0)) };
    if !matches!(source.kind(), Kind::List | Kind::Set | Kind::SortedSet) {
        return Err(Error::WrongType);
    }

    let len = source.len();
    let start = options.offset.min(len);
    let window = start..start + options.count.unwrap_or(len).min(len - start);
    if options.keeps_order && source.kind() != Kind::Set {
        let elements = if options.is_descending {
            copy(operands, source, len - window.end..len - window.start, Direction::Backward)?
        } else {
            copy(operands, source, window.clone(), Direction::Forward)?
        };
        return Ok((elements, 0..window.len()));
    }
    if source.kind() != Kind::Set {
        return Ok((copy(operands, source, 0..len, Direction::Forward)?, window));
    }

    // A set has no order, so Redis sorts it anyway to make a stored list or a script predictable.
    if options.keeps_order && (options.destination_at.is_some() || options.is_in_script) {
        options.keeps_order = false;
        options.is_alphabetic = true;
        options.by = None;
    }

    charge_all(operands, source)?;
    let mut elements = Strings::with_capacity(len);
    visit_set(source, |name| elements.push(name))?;
    Ok((elements, window))
}

/// Copies elements of a list or members of a sorted set.
fn copy(operands: &Operands, source: &Contents, ranks: Range<usize>, direction: Direction) -> Result<Strings, Error> {
    operands.charge(ranks.len())?;
    let mut elements = Strings::with_capacity(ranks.len());

    if source.kind() == Kind::List {
        for element in source.elements(ranks, direction) {
            charge_bytes(operands, element.len())?;
            elements.push(element)?;
        }
    } else {
        let mut members = source.by_score(ranks, direction);
        while let Some((name, _)) = members.next_pair() {
            charge_bytes(operands, name.len())?;
            elements.push(name)?;
        }
    }
    Ok(elements)
}

/// Returns the first `count` elements by numeric weight. Elements with equal weights are sorted by their bytes.
fn order_by_number(
    operands: &mut Operands,
    elements: &Strings,
    count: usize,
    options: &Options,
) -> Result<Vec<Keyed>, Error> {
    let mut keys = Vec::with_capacity(elements.len());
    for (index, element) in elements.iter().enumerate() {
        let weight = match resolve(operands, options.by.unwrap_or(b"#"), element)?.as_deref() {
            None | Some([]) => 0.0,
            Some(text) => float(text.trim_ascii_start())
                .map_err(|_| invalid("ERR One or more scores can't be converted into double"))?,
        };
        keys.push((number_key(weight), index));
    }

    Ok(sorted(keys, count, options, &|one, other| elements.get(one).cmp(elements.get(other))))
}

/// Returns the first `count` elements by the bytes of their weights. A missing weight is the least.
fn order_by_text(
    operands: &mut Operands,
    elements: &Strings,
    count: usize,
    options: &Options,
) -> Result<Vec<Keyed>, Error> {
    reserve_items::<(Option<Cow<[u8]>>, Keyed)>(elements.len())?;
    let mut weights = Vec::with_capacity(elements.len());
    let mut text_bytes = 0;
    for element in elements.iter() {
        let weight = resolve(operands, options.by.unwrap_or(b"#"), element)?;
        text_bytes += weight.as_deref().map_or(0, <[u8]>::len);
        if text_bytes > STORED_BYTES_MAX {
            return Err(invalid(
                "ERR the weights of SORT are larger than 512 MiB; sort fewer elements, or use shorter weights",
            ));
        }
        operands.charge(0)?;
        weights.push(weight);
    }

    let keys = string_keys(weights.len(), |index| weights[index].as_deref().unwrap_or_default());
    Ok(sorted(keys, count, options, &|one, other| weights[one].as_deref().cmp(&weights[other].as_deref())))
}

/// Calls [`sort_first`] for the requested direction.
fn sorted(
    mut keys: Vec<Keyed>,
    count: usize,
    options: &Options,
    break_tie: &dyn Fn(usize, usize) -> Ordering,
) -> Vec<Keyed> {
    if options.is_descending {
        for (key, _) in &mut keys {
            *key = !*key;
        }
        sort_first(&mut keys, count, &|one, other| break_tie(other, one));
    } else {
        sort_first(&mut keys, count, break_tie);
    }
    keys
}
