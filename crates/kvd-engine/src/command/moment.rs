//! The store's time as one command sees it, and what a time to live comes to then. Knows nothing of keys.

use kvd_types::{Expiry, Now, Ttl};

use crate::index::EXPIRES_AT_MS_MAX;

/// A time, and what is given to values that come without a time to live.
#[derive(Clone, Copy)]
pub(crate) struct Moment {
    pub(crate) now: Now,
    default_ttl_ms: Option<u64>,
}

/// When a value that is to be written goes.
#[derive(Clone, Copy)]
pub(crate) enum End {
    /// As a command says it.
    Said(Ttl),
    /// When another one does, that it is a copy of.
    Copied(Option<Expiry>),
}

impl Moment {
    pub(crate) fn new(now: Now, default_ttl_ms: Option<u64>) -> Moment {
        Moment { now, default_ttl_ms }
    }

    /// When a value goes that comes with `ttl`. `before` is the expiry of the value that it replaces, if there is one.
    pub(crate) fn expiry(self, ttl: Ttl, before: Option<Option<Expiry>>) -> Option<Expiry> {
        let in_ms = |ms: u64| Expiry::Elapsed(self.now.elapsed_ms.saturating_add(ms).min(EXPIRES_AT_MS_MAX));
        match (ttl, before) {
            (Ttl::Keep, Some(before)) => before,
            // What is to be kept where nothing is: the same as for a key that is new.
            (Ttl::Keep | Ttl::Default, _) => self.default_ttl_ms.map(in_ms),
            (Ttl::None, _) => None,
            (Ttl::Ms(ms), _) => Some(in_ms(ms)),
            (Ttl::At(at_ms), _) => Some(Expiry::Wall(at_ms.min(EXPIRES_AT_MS_MAX))),
        }
    }

    /// Whether what goes at `expiry` is still there.
    pub(crate) fn is_before(self, expiry: Option<Expiry>) -> bool {
        expiry.is_none_or(|expiry| !self.now.is_past(expiry))
    }
}

impl End {
    /// As [`Moment::expiry`].
    pub(crate) fn expiry(self, moment: Moment, before: Option<Option<Expiry>>) -> Option<Expiry> {
        match self {
            End::Said(ttl) => moment.expiry(ttl, before),
            End::Copied(expiry) => expiry,
        }
    }

    /// Whether it is that of the value that is replaced.
    pub(crate) fn is_kept(self) -> bool {
        matches!(self, End::Said(Ttl::Keep))
    }
}
