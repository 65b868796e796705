//! Where the keys are in a request. The command's name has position 0.

use std::iter::StepBy;
use std::ops::Range;

use kvd_resp::number;
use kvd_types::Error;

use crate::arguments::Arguments;

/// Returns the position of each key in a request, and whether the command may change the key.
type FindKeys = fn(Arguments<'_, '_>) -> Result<Vec<(usize, bool)>, Error>;

/// The positions of a command's keys. COMMAND INFO reports `first`, `last` and `step`.
#[derive(Clone, Copy, Debug)]
pub struct KeyPositions {
    /// The position of the first key, or 0 if no key has a fixed position.
    pub first: i8,
    /// The position of the last key, counted from the end if negative.
    pub last: i8,
    /// The distance between consecutive keys.
    pub step: i8,
    /// How many of the first keys a write may change.
    pub(crate) written: usize,
    pub(crate) search: Search,
}

/// How to find the keys of a request.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Search {
    /// The keys are at the fixed positions.
    Fixed,
    /// The first argument gives the number of the key-value pairs that follow it.
    CountedPairs,
    /// The second argument gives the number of keys that a script declares. The script's own commands access them.
    Script,
    Function(FindKeys),
}

const fn fixed(first: i8, last: i8, step: i8) -> KeyPositions {
    KeyPositions { first, last, step, written: usize::MAX, search: Search::Fixed }
}

pub(crate) const NONE: KeyPositions = fixed(0, 0, 0);
pub(crate) const ONE: KeyPositions = fixed(1, 1, 1);
pub(crate) const TWO: KeyPositions = fixed(1, 2, 1);
pub(crate) const ALL: KeyPositions = fixed(1, -1, 1);
pub(crate) const ALL_BUT_LAST: KeyPositions = fixed(1, -2, 1);
pub(crate) const PAIRS: KeyPositions = fixed(1, -1, 2);
/// One key, which follows a subcommand.
pub(crate) const SECOND: KeyPositions = fixed(2, 2, 1);
pub(crate) const DESTINATION_AND_SOURCE: KeyPositions = KeyPositions { written: 1, ..TWO };
/// A destination, and sources up to the end of the request.
pub(crate) const DESTINATION_FIRST: KeyPositions = KeyPositions { written: 1, ..ALL };
pub(crate) const DESTINATION_SECOND: KeyPositions = KeyPositions { written: 1, ..fixed(2, -1, 1) };
pub(crate) const COUNTED_PAIRS: KeyPositions = KeyPositions { search: Search::CountedPairs, ..NONE };
pub(crate) const SCRIPT: KeyPositions = KeyPositions { search: Search::Script, ..NONE };

impl KeyPositions {
    /// Returns positions that are reported like these, but that only `find` can determine.
    pub(crate) const fn found_by(self, find: FindKeys) -> KeyPositions {
        KeyPositions { search: Search::Function(find), ..self }
    }

    /// Returns the fixed positions in a request of `len` arguments.
    pub(crate) fn fixed_in(self, len: usize) -> StepBy<Range<usize>> {
        let first = usize::from(self.first.unsigned_abs());
        let distance = usize::from(self.last.unsigned_abs());
        let end = match self.last {
            ..0 => (len + 1).saturating_sub(distance),
            0 => 0,
            1.. => len.min(distance + 1),
        };

        (first..end).step_by(usize::from(self.step.unsigned_abs()).max(1))
    }
}

/// Returns the positions of the keys of [`Search::CountedPairs`], in a request of `len` arguments.
pub(crate) fn counted_pairs(count: &[u8], len: usize) -> StepBy<Range<usize>> {
    let count = number::integer(count).and_then(|count| usize::try_from(count).ok()).unwrap_or(0);
    (2..len.min(2 + 2 * count.min(len))).step_by(2)
}
