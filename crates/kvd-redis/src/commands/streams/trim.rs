//! The trimming options of XADD and XTRIM.

use kvd_types::Error;
use kvd_types::collections::Draft;
use kvd_types::collections::stream::{self, Id};

use super::ids;
use crate::arguments::{Arguments, integer, invalid, is};

/// Approximate trimming removes whole batches of this many entries, so that most calls of XADD need not trim. The sizes of a
/// batch are the default sizes of a node in Redis.
const BATCH_ENTRIES_MAX: usize = 100;
const BATCH_BYTES_MAX: usize = 4096;
const APPROXIMATE_LIMIT_DEFAULT: u64 = 10_000;

#[derive(Clone, Copy)]
enum Threshold {
    MaxLen(u64),
    MinId(Id),
}

#[derive(Default)]
pub(super) struct Trim {
    threshold: Option<Threshold>,
    is_approximate: bool,
    /// The maximum number of entries to remove, where zero means no limit.
    limit: Option<u64>,
}

impl Trim {
    /// Consumes the trimming option at the start of `rest`. Returns whether there is one.
    pub(super) fn parse_option(&mut self, rest: &mut Arguments<'_, '_>) -> Result<bool, Error> {
        let [option, value, after @ ..] = *rest else { return Ok(false) };
        if is(option, "limit") {
            self.limit = Some(integer(value)?.try_into().map_err(|_| invalid("ERR The LIMIT argument must be >= 0."))?);
            *rest = after;
            return Ok(true);
        }

        if !is(option, "maxlen") && !is(option, "minid") {
            return Ok(false);
        }
        if self.threshold.is_some() {
            return Err(invalid("ERR syntax error, MAXLEN and MINID options at the same time are not compatible"));
        }

        let mut threshold = value;
        self.is_approximate = false;
        *rest = after;
        if matches!(&value[..], b"~" | b"=")
            && let [argument, after @ ..] = after
        {
            self.is_approximate = value[0] == b'~';
            threshold = argument;
            *rest = after;
        }

        self.threshold = Some(if is(option, "minid") {
            Threshold::MinId(ids::explicit(threshold)?)
        } else {
            Threshold::MaxLen(
                integer(threshold)?.try_into().map_err(|_| invalid("ERR The MAXLEN argument must be >= 0."))?,
            )
        });
        Ok(true)
    }

    /// Checks the combination of options.
    pub(super) fn check(&self, needs_threshold: bool) -> Result<(), Error> {
        match (self.threshold, self.limit) {
            (None, Some(1..)) => {
                Err(invalid("ERR syntax error, LIMIT cannot be used without specifying a trimming strategy"))
            }
            (None, _) if needs_threshold => {
                Err(invalid("ERR syntax error, XTRIM must be called with a trimming strategy"))
            }
            (_, Some(_)) if !self.is_approximate => {
                Err(invalid("ERR syntax error, LIMIT cannot be used without the special ~ option"))
            }
            _ => Ok(()),
        }
    }

    /// Removes the oldest entries, and returns their number.
    pub(super) fn apply(&self, draft: &mut Draft<'_>) -> Result<usize, Error> {
        let len = draft.len();
        let mut count = match self.threshold {
            None => return Ok(0),
            Some(Threshold::MaxLen(max)) => (len as u64).saturating_sub(max) as usize,
            Some(Threshold::MinId(id)) => stream::entry_ranks(draft, id, Id::MAX).start,
        };

        if self.is_approximate && count > 0 {
            if let limit @ 1.. = self.limit.unwrap_or(APPROXIMATE_LIMIT_DEFAULT) {
                count = limit.min(count as u64) as usize;
            }
            if count < len {
                let entry_bytes = (draft.member_bytes() / len).max(1);
                let batch_entries = (BATCH_BYTES_MAX / entry_bytes).clamp(1, BATCH_ENTRIES_MAX);
                count -= count % batch_entries;
            }
        }

        if count > 0 {
            let header = stream::header(draft)?;
            draft.cut(0..count);
            stream::set_header(draft, header);
            draft.notify("xtrim");
        }
        Ok(count)
    }
}
