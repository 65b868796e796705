//! SORT and SORT_RO, which order the elements of a list, set or sorted set.

mod options;
mod pattern;

use std::cmp::Ordering;
use std::ops::Range;

use bytes::Bytes;
use kvd_types::collections::{Contents, Direction};
use kvd_types::{Call, Error, Item, Kind, Operands};

use self::options::Options;
use self::pattern::resolve;
use crate::arguments::{Arguments, float, invalid};
use crate::members::{charge_all, charge_member, visit_set};
use crate::spec::{CommandSpec, commands};

pub(super) const COMMANDS: &[CommandSpec] = commands! {
    "sort" -2 [WRITE DENYOOM MOVABLE_KEYS] (ONE.found_by(keys)) Generic "1.0.0" "O(N log N)"
        "key [BY pattern] [LIMIT offset count] [GET pattern [GET pattern ...]] [ASC | DESC] [ALPHA] [STORE destination]"
        "Sort a list, set or sorted set, and return or store the result." Sort(sort);
    "sort_ro" -2 [READ MOVABLE_KEYS] ONE Generic "7.0.0" "O(N log N)"
        "key [BY pattern] [LIMIT offset count] [GET pattern [GET pattern ...]] [ASC | DESC] [ALPHA]"
        "Sort a list, set or sorted set, and return the result." Sort(sort);
};

/// The limit on a stored result and on the weights. Patterns can make both far larger than the stored data.
const STORED_BYTES_MAX: usize = 512 << 20;

fn keys(arguments: Arguments) -> Result<Vec<(usize, bool)>, Error> {
    let destination = Options::parse(arguments)?.destination_at.map(|at| (at, true));
    Ok([(1, false)].into_iter().chain(destination).collect())
}

fn sort(call: &mut Call) -> Result<(), Error> {
    let mut options = Options::parse(call.arguments)?;
    let elements = select(call.keys, &mut options)?;
    let patterns = if options.gets.is_empty() { &[&b"#"[..]] } else { &options.gets[..] };
    let total = elements.len() * patterns.len();
    let is_stored = options.destination_at.is_some();

    if is_stored {
        call.keys.replace(1, Kind::List);
        call.reply.count(total);
    } else {
        call.reply.push(Item::Array(total));
    }

    let lookups = elements.iter().flat_map(|element| patterns.iter().map(move |pattern| (element, pattern)));
    for (element, pattern) in lookups {
        if call.reply.is_incomplete() && !is_stored {
            break;
        }

        let value = resolve(call.keys, pattern, element)?;
        if !is_stored {
            call.reply.bytes_or_null(value.as_deref());
            continue;
        }

        let list = call.keys.edit(1, Kind::List)?;
        list.insert(list.len(), &value.unwrap_or_default());
        if list.edits().len() > STORED_BYTES_MAX {
            return Err(invalid("ERR the result of SORT is larger than 512 MiB; store a part of it with LIMIT"));
        }
    }

    if is_stored && total > 0 {
        call.keys.edit(1, Kind::List)?.notify("sortstore");
    }
    Ok(())
}

/// Returns the elements that LIMIT selects, in the requested order.
fn select(operands: &mut Operands, options: &mut Options) -> Result<Vec<Bytes>, Error> {
    let Some(source) = operands.any_collection(0)? else { return Ok(Vec::new()) };
    if !matches!(source.kind(), Kind::List | Kind::Set | Kind::SortedSet) {
        return Err(Error::WrongType);
    }

    let len = source.len();
    let start = options.offset.min(len);
    let window = start..start + options.count.unwrap_or(len).min(len - start);
    if options.keeps_order && source.kind() != Kind::Set {
        return if options.is_descending {
            copy(operands, source, len - window.end..len - window.start, Direction::Backward)
        } else {
            copy(operands, source, window, Direction::Forward)
        };
    }

    let mut elements = Vec::new();
    if source.kind() == Kind::Set {
        charge_all(operands, source)?;
        visit_set(source, |name| elements.push(Bytes::copy_from_slice(name)));
        // A set has no order, so Redis sorts it anyway to make the stored list predictable.
        if options.keeps_order && options.destination_at.is_some() {
            options.keeps_order = false;
            options.is_alphabetic = true;
            options.by = None;
        }
    } else {
        elements = copy(operands, source, 0..len, Direction::Forward)?;
    }

    if !options.keeps_order {
        elements = order(operands, elements, options)?;
    }
    Ok(elements.drain(window).collect())
}

/// Copies elements of a list or members of a sorted set.
fn copy(
    operands: &Operands,
    source: &Contents,
    ranks: Range<usize>,
    direction: Direction,
) -> Result<Vec<Bytes>, Error> {
    let copy_one = |element: &[u8]| charge_member(operands, element.len()).map(|()| Bytes::copy_from_slice(element));
    if source.kind() == Kind::List {
        return source.elements(ranks, direction).map(copy_one).collect();
    }
    let mut members = source.by_score(ranks, direction);
    std::iter::from_fn(|| members.next_pair().map(|(name, _)| copy_one(name))).collect()
}

/// The value by which an element is sorted. One command uses only one of the variants.
#[derive(PartialEq, PartialOrd)]
enum Weight {
    /// Elements with equal numbers are sorted by their bytes.
    Number(f64, Bytes),
    /// A missing value sorts first.
    Text(Option<Bytes>),
}

fn order(operands: &mut Operands, elements: Vec<Bytes>, options: &Options) -> Result<Vec<Bytes>, Error> {
    let mut weighted = Vec::with_capacity(elements.len());
    let mut text_bytes = 0;
    for element in elements {
        let value = resolve(operands, options.by.unwrap_or(b"#"), &element)?;
        if options.is_alphabetic {
            text_bytes += value.as_ref().map_or(0, Bytes::len);
        }
        if text_bytes > STORED_BYTES_MAX {
            return Err(invalid(
                "ERR the weights of SORT are larger than 512 MiB; sort fewer elements, or use shorter weights",
            ));
        }

        let weight = match value {
            _ if options.is_alphabetic => Weight::Text(value),
            Some(text) if !text.is_empty() => {
                let number = float(text.trim_ascii_start());
                let number = number.map_err(|_| invalid("ERR One or more scores can't be converted into double"))?;
                Weight::Number(number, element.clone())
            }
            _ => Weight::Number(0.0, element.clone()),
        };
        weighted.push((weight, element));
    }

    weighted.sort_by(|(a, _), (b, _)| {
        let ordering: Ordering = a.partial_cmp(b).expect("a weight is never NaN");
        if options.is_descending { ordering.reverse() } else { ordering }
    });
    Ok(weighted.into_iter().map(|(_, element)| element).collect())
}
