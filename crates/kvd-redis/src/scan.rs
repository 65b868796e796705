//! HSCAN, SSCAN and ZSCAN.

use kvd_types::{Call, Error, Item, Kind, Operands};

use crate::arguments::{Arguments, SYNTAX, integer, invalid, is};
use crate::glob;
use crate::members::{WriteValue, charge_bytes, ordered_integers};

const DEFAULT_COUNT: usize = 10;

struct Options<'a> {
    pattern: Option<&'a [u8]>,
    count: usize,
    has_values: bool,
}

impl<'a> Options<'a> {
    fn parse(mut rest: Arguments<'a, '_>, kind: Kind) -> Result<Options<'a>, Error> {
        let mut options = Options { pattern: None, count: DEFAULT_COUNT, has_values: true };

        loop {
            rest = match rest {
                [] => return Ok(options),
                [word, count, rest @ ..] if is(word, "count") => {
                    options.count = usize::try_from(integer(count)?).ok().filter(|count| *count > 0).ok_or(SYNTAX)?;
                    rest
                }
                [word, pattern, rest @ ..] if is(word, "match") => {
                    options.pattern = Some(pattern);
                    rest
                }
                [word, rest @ ..] if is(word, "novalues") => {
                    if kind != Kind::Hash {
                        return Err(invalid("ERR NOVALUES option can only be used in HSCAN"));
                    }
                    options.has_values = false;
                    rest
                }
                [word, rest @ ..] if is(word, "noscores") && kind == Kind::SortedSet => {
                    options.has_values = false;
                    rest
                }
                _ => return Err(SYNTAX),
            };
        }
    }

    fn matches(&self, operands: &Operands, name: &[u8]) -> Result<bool, Error> {
        let Some(pattern) = self.pattern else { return Ok(true) };
        // In the worst case, every byte of the pattern is compared with every byte of the name.
        charge_bytes(operands, pattern.len().saturating_mul(name.len().max(1)))?;
        Ok(glob::matches(pattern, name))
    }
}

/// Runs `key cursor [MATCH pattern] [COUNT count] [NOVALUES|NOSCORES]`. `write_value` is `None` for a set.
pub(crate) fn scan(call: &mut Call, kind: Kind, write_value: Option<WriteValue>) -> Result<(), Error> {
    let cursor = str::from_utf8(call.arguments[2].trim_ascii_start()).ok().and_then(|text| text.parse().ok());
    let cursor: u64 = cursor.ok_or(invalid("ERR invalid cursor"))?;

    call.reply.push(Item::Array(2));
    let Some(contents) = call.keys.get(0, kind)? else {
        call.reply.bytes(b"0");
        call.reply.push(Item::Array(0));
        return Ok(());
    };

    let options = Options::parse(&call.arguments[3..], kind)?;
    let write_value = if options.has_values { write_value } else { None };
    let numbers = ordered_integers(contents);
    let (ranks, next_cursor) = match numbers {
        Some(_) => (0..contents.len(), 0),
        None => contents.scan(cursor, options.count.min(contents.len())),
    };
    call.keys.charge(ranks.len())?;
    call.reply.bytes(itoa::Buffer::new().format(next_cursor).as_bytes());

    let page = call.reply.open(Item::Array);
    let mut items = 0;
    let mut add = |name: &[u8], value: &[u8]| {
        if options.matches(call.keys, name)? && !contents.field_has_expired(name, call.keys.now_ms()) {
            charge_bytes(call.keys, name.len() + write_value.map_or(0, |_| value.len()))?;
            call.reply.bytes(name);
            items += 1;
            if let Some(write_value) = write_value {
                write_value(call.reply, value);
                items += 1;
            }
        }
        Ok::<(), Error>(())
    };

    if let Some(numbers) = numbers {
        numbers.iter().try_for_each(|number| add(itoa::Buffer::new().format(*number).as_bytes(), b""))?;
    } else {
        let mut members = contents.members(ranks);
        while let Some((name, value)) = members.next_pair() {
            add(name, value)?;
        }
    }
    call.reply.close(page, items);
    Ok(())
}
