//! A non-recursive backtracking matcher for Lua patterns (section 5.4.1 of the Lua manual) that counts its steps toward
//! the time limit. As in Lua, a malformed pattern raises an error only when matching reaches the malformed part.

use std::ops::Range;

use crate::fault::{Outcome, fail};
use crate::limits::Limits;

const CAPTURES_MAX: usize = 32;

#[derive(Clone, Copy)]
pub(super) enum Capture {
    Open(usize),
    Closed(usize, usize),
    Position(usize),
}

/// An offset into the subject and an offset into the pattern.
type Offsets = (usize, usize);

/// An entry of the backtracking stack: a change to undo or an alternative to try after a mismatch.
enum Backtrack {
    DropCapture,
    Reopen {
        index: usize,
        start: usize,
    },
    /// The remaining end offsets of a greedy item, which are tried from last to first.
    Shorter {
        ends: Range<usize>,
        next: usize,
    },
    /// A lazy item that can be extended by the byte at offset `at`.
    Longer {
        at: usize,
        item: Range<usize>,
    },
}

pub(super) struct Matcher<'a> {
    pub(super) subject: &'a [u8],
    /// The captures of the last match.
    pub(super) captures: Vec<Capture>,
    pattern: &'a [u8],
    backtracks: Vec<Backtrack>,
    limits: &'a Limits,
}

impl<'a> Matcher<'a> {
    pub(super) fn new(limits: &'a Limits, subject: &'a [u8], pattern: &'a [u8]) -> Matcher<'a> {
        Matcher { subject, captures: Vec::new(), pattern, backtracks: Vec::new(), limits }
    }

    /// Returns the first match at or after `from`. An anchored pattern must match exactly at `from`.
    pub(super) fn find(&mut self, from: usize, is_anchored: bool) -> Outcome<Option<Range<usize>>> {
        for start in from..=if is_anchored { from } else { self.subject.len() } {
            if let Some(end) = self.match_at(start)? {
                return Ok(Some(start..end));
            }
        }
        Ok(None)
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.backtracks.capacity() * size_of::<Backtrack>()
    }

    fn match_at(&mut self, start: usize) -> Outcome<Option<usize>> {
        self.captures.clear();
        self.backtracks.clear();
        let mut offsets = Some((start, 0));
        loop {
            self.limits.spend(2)?;
            offsets = match offsets {
                Some((at, item)) if item == self.pattern.len() => return Ok(Some(at)),
                Some((at, item)) => self.advance(at, item)?,
                None => match self.backtracks.pop() {
                    Some(entry) => self.backtrack(entry)?,
                    None => return Ok(None),
                },
            };
        }
    }

    fn backtrack(&mut self, entry: Backtrack) -> Outcome<Option<Offsets>> {
        match entry {
            Backtrack::DropCapture => self.captures.truncate(self.captures.len() - 1),
            Backtrack::Reopen { index, start } => self.captures[index] = Capture::Open(start),
            Backtrack::Shorter { mut ends, next } => {
                if let Some(end) = ends.next_back() {
                    self.backtracks.push(Backtrack::Shorter { ends, next });
                    return Ok(Some((end, next)));
                }
            }
            Backtrack::Longer { at, item } => {
                if self.accepts(&item, at)? {
                    let next = item.end + 1;
                    self.backtracks.push(Backtrack::Longer { at: at + 1, item });
                    return Ok(Some((at + 1, next)));
                }
            }
        }
        Ok(None)
    }

    /// Matches one item of the pattern.
    fn advance(&mut self, at: usize, item: usize) -> Outcome<Option<Offsets>> {
        match self.pattern[item..] {
            [b'(', b')', ..] => self.open(Capture::Position(at)).map(|()| Some((at, item + 2))),
            [b'(', ..] => self.open(Capture::Open(at)).map(|()| Some((at, item + 1))),
            [b')', ..] => self.close(at).map(|()| Some((at, item + 1))),
            [b'$'] => Ok((at == self.subject.len()).then_some((at, item + 1))),
            [b'%', b'b', open, close, ..] => Ok(self.balanced(at, open, close)?.map(|end| (end, item + 4))),
            [b'%', b'b', ..] => fail("unbalanced pattern"),
            [b'%', b'f', b'[', ..] => {
                let end = self.class_end(item + 2)?;
                let has = |at: usize| in_set(&self.pattern[item + 3..end - 1], *self.subject.get(at).unwrap_or(&0));
                Ok((!has(at.wrapping_sub(1)) && has(at)).then_some((at, end)))
            }
            [b'%', b'f', ..] => fail("missing '[' after '%f' in pattern"),
            [b'%', digit @ b'0'..=b'9', ..] => match self.captures.get(usize::from(digit.wrapping_sub(b'1'))) {
                Some(&Capture::Closed(start, end)) => {
                    self.limits.spend(end - start)?;
                    Ok(self.subject[at..]
                        .starts_with(&self.subject[start..end])
                        .then_some((at + end - start, item + 2)))
                }
                Some(Capture::Position(_)) => Ok(None),
                _ => fail("invalid capture index"),
            },
            _ => self.repetition(at, item..self.class_end(item)?),
        }
    }

    fn repetition(&mut self, at: usize, item: Range<usize>) -> Outcome<Option<Offsets>> {
        self.limits.allow_bytes(self.memory_bytes())?;
        let next = item.end + 1;
        let (fewest, most) = match self.pattern.get(item.end) {
            Some(b'?') => (0, 1),
            Some(b'*') => (0, usize::MAX),
            Some(b'+') => (1, usize::MAX),
            Some(b'-') => {
                self.backtracks.push(Backtrack::Longer { at, item });
                return Ok(Some((at, next)));
            }
            _ => return Ok(self.accepts(&item, at)?.then_some((at + 1, item.end))),
        };

        let mut count = 0;
        while count < most && self.accepts(&item, at + count)? {
            count += 1;
        }
        if count > fewest {
            self.backtracks.push(Backtrack::Shorter { ends: at + fewest..at + count, next });
        }
        Ok((count >= fewest).then_some((at + count, next)))
    }

    fn open(&mut self, capture: Capture) -> Outcome<()> {
        if self.captures.len() == CAPTURES_MAX {
            return fail("too many captures");
        }
        self.captures.push(capture);
        self.backtracks.push(Backtrack::DropCapture);
        Ok(())
    }

    fn close(&mut self, at: usize) -> Outcome<()> {
        for (index, capture) in self.captures.iter_mut().enumerate().rev() {
            if let Capture::Open(start) = *capture {
                *capture = Capture::Closed(start, at);
                self.backtracks.push(Backtrack::Reopen { index, start });
                return Ok(());
            }
        }
        fail("invalid pattern capture")
    }

    fn balanced(&self, start: usize, open: u8, close: u8) -> Outcome<Option<usize>> {
        if self.subject.get(start) != Some(&open) {
            return Ok(None);
        }

        let mut depth = 1_usize;
        for (at, &byte) in self.subject.iter().enumerate().skip(start + 1) {
            self.limits.spend(1)?;
            depth = if byte == close { depth - 1 } else { depth + usize::from(byte == open) };
            if depth == 0 {
                return Ok(Some(at + 1));
            }
        }
        Ok(None)
    }

    /// Returns the end offset of the literal, escape or set that begins at `start` in the pattern.
    fn class_end(&self, start: usize) -> Outcome<usize> {
        let mut at = match self.pattern[start..] {
            [b'%'] => return fail("malformed pattern (ends with '%')"),
            [b'%', ..] => return Ok(start + 2),
            [b'[', b'^', ..] => start + 2,
            [b'[', ..] => start + 1,
            _ => return Ok(start + 1),
        };

        // The first member of a set may be `]`.
        while let Some(&member) = self.pattern.get(at) {
            self.limits.spend(1)?;
            at += if member == b'%' { 2 } else { 1 };
            if self.pattern.get(at) == Some(&b']') {
                return Ok(at + 1);
            }
        }
        fail("malformed pattern (missing ']')")
    }

    fn accepts(&self, item: &Range<usize>, at: usize) -> Outcome<bool> {
        self.limits.spend(item.len())?;
        Ok(self.subject.get(at).is_some_and(|&byte| match &self.pattern[item.clone()] {
            [b'.'] => true,
            [b'%', class] => in_class(*class, byte),
            [b'[', members @ .., b']'] => in_set(members, byte),
            literal => literal == [byte],
        }))
    }
}

fn in_set(set: &[u8], byte: u8) -> bool {
    let is_negated = set.starts_with(b"^");
    let mut members = &set[usize::from(is_negated)..];
    loop {
        let is_member;
        (is_member, members) = match members {
            [] => return is_negated,
            // After a range that ends in `%`, Lua reads the closing bracket as an escaped member.
            [b'%'] => (byte == b']', &[][..]),
            [b'%', class, rest @ ..] => (in_class(*class, byte), rest),
            [low, b'-', high, rest @ ..] => ((*low..=*high).contains(&byte), rest),
            [member, rest @ ..] => (*member == byte, rest),
        };
        if is_member {
            return !is_negated;
        }
    }
}

fn in_class(class: u8, byte: u8) -> bool {
    let is_member = match class.to_ascii_lowercase() {
        b'a' => byte.is_ascii_alphabetic(),
        b'c' => byte.is_ascii_control(),
        b'd' => byte.is_ascii_digit(),
        b'l' => byte.is_ascii_lowercase(),
        b'p' => byte.is_ascii_punctuation(),
        b's' => matches!(byte, b'\t'..=b'\r' | b' '),
        b'u' => byte.is_ascii_uppercase(),
        b'w' => byte.is_ascii_alphanumeric(),
        b'x' => byte.is_ascii_hexdigit(),
        b'z' => byte == 0,
        _ => return class == byte,
    };
    is_member == class.is_ascii_lowercase()
}
