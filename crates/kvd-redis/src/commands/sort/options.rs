//! Parses the options of SORT and SORT_RO.

use kvd_types::Error;

use crate::arguments::{Arguments, SYNTAX, integer, is};

#[derive(Default)]
pub(super) struct Options<'a> {
    pub(super) is_descending: bool,
    pub(super) is_alphabetic: bool,
    pub(super) is_in_script: bool,
    /// Whether a BY pattern has no `*`, which turns sorting off.
    pub(super) keeps_order: bool,
    pub(super) by: Option<&'a [u8]>,
    pub(super) gets: Vec<&'a [u8]>,
    pub(super) offset: usize,
    pub(super) count: Option<usize>,
    /// The position of STORE's key in the request.
    pub(super) destination_at: Option<usize>,
}

impl<'a> Options<'a> {
    pub(super) fn parse(arguments: Arguments<'a, '_>) -> Result<Options<'a>, Error> {
        let may_store = is(&arguments[0], "sort");
        let mut options = Options::default();
        let mut rest = &arguments[2..];

        loop {
            rest = match rest {
                [] => return Ok(options),
                [word, rest @ ..] if is(word, "asc") || is(word, "desc") => {
                    options.is_descending = is(word, "desc");
                    rest
                }
                [word, rest @ ..] if is(word, "alpha") => {
                    options.is_alphabetic = true;
                    rest
                }
                [word, offset, count, rest @ ..] if is(word, "limit") => {
                    options.offset = usize::try_from(integer(offset)?).unwrap_or(0);
                    options.count = usize::try_from(integer(count)?).ok();
                    rest
                }
                [word, _, rest @ ..] if may_store && is(word, "store") => {
                    options.destination_at = Some(arguments.len() - rest.len() - 1);
                    rest
                }
                [word, pattern, rest @ ..] if is(word, "by") => {
                    options.by = Some(pattern);
                    options.keeps_order |= !pattern.contains(&b'*');
                    rest
                }
                [word, pattern, rest @ ..] if is(word, "get") => {
                    options.gets.push(pattern);
                    rest
                }
                _ => return Err(SYNTAX),
            };
        }
    }
}
