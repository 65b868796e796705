//! Converts TTLs to expiries, using the store's time as seen by one command.

use kvd_types::{Expiry, Now, Ttl};

use crate::index::EXPIRES_AT_MS_MAX;

/// The current time and the default TTL: the inputs for computing an expiry.
#[derive(Clone, Copy)]
pub(crate) struct Moment {
    pub(crate) now: Now,
    default_ttl_ms: Option<u64>,
}

/// The expiry of a pending write, resolved at commit time.
#[derive(Clone, Copy)]
pub(crate) enum PendingExpiry {
    /// The TTL that the command specified.
    Requested(Ttl),
    /// The expiry of the key that the value was copied from.
    Copied(Option<Expiry>),
}

impl Moment {
    pub(crate) fn new(now: Now, default_ttl_ms: Option<u64>) -> Moment {
        Moment { now, default_ttl_ms }
    }

    /// Returns the expiry of a value written with `ttl`. `before` is the expiry of the replaced value, if the key
    /// exists.
    pub(crate) fn expiry(self, ttl: Ttl, before: Option<Option<Expiry>>) -> Option<Expiry> {
        let in_ms = |ms: u64| Expiry::Elapsed(self.now.elapsed_ms.saturating_add(ms).min(EXPIRES_AT_MS_MAX));
        match (ttl, before) {
            (Ttl::Keep, Some(before)) => before,
            // `Keep` on a missing key falls back to the default TTL.
            (Ttl::Keep | Ttl::Default, _) => self.default_ttl_ms.map(in_ms),
            (Ttl::None, _) => None,
            (Ttl::Ms(ms), _) => Some(in_ms(ms)),
            (Ttl::At(at_ms), _) => Some(Expiry::Wall(at_ms.min(EXPIRES_AT_MS_MAX))),
        }
    }

    /// Returns whether a value with this expiry is still live.
    pub(crate) fn is_before(self, expiry: Option<Expiry>) -> bool {
        expiry.is_none_or(|expiry| !self.now.is_past(expiry))
    }
}

impl PendingExpiry {
    /// Resolves the expiry like [`Moment::expiry`].
    pub(crate) fn expiry(self, moment: Moment, before: Option<Option<Expiry>>) -> Option<Expiry> {
        match self {
            PendingExpiry::Requested(ttl) => moment.expiry(ttl, before),
            PendingExpiry::Copied(expiry) => expiry,
        }
    }

    /// Returns whether the write keeps the expiry of the value that it replaces.
    pub(crate) fn is_kept(self) -> bool {
        matches!(self, PendingExpiry::Requested(Ttl::Keep))
    }
}
