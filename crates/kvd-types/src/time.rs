//! Evaluates expiries against a store's two clocks: monotonic elapsed time and the adjustable system clock.
//!
//! | the client specifies | stored as | effect of changing the system clock |
//! |---|---|---|
//! | a duration ("in an hour") | [`Expiry::Elapsed`] | none |
//! | an absolute time ("at noon") | [`Expiry::Wall`] | the key expires sooner or later |
//!
//! Expiries are converted to the current system clock when they are written to disk or returned to clients.

/// When a value expires. Times are in milliseconds and use the store's clock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Ttl {
    /// Uses the store's default TTL. If none is configured, the value never expires.
    #[default]
    Default,
    /// The value never expires.
    None,
    /// Keeps the expiry of the replaced value. A new key gets the default TTL.
    Keep,
    /// Expires this many milliseconds after the commit.
    Ms(u64),
    /// Expires at this Unix time in milliseconds. A time in the past expires the key immediately.
    At(u64),
}

/// A simultaneous reading of the monotonic clock and the system clock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Now {
    /// Monotonic time in milliseconds. It starts at the system time when the store is opened, and keeps running while
    /// the machine is suspended.
    pub elapsed_ms: u64,
    /// The net adjustment of the system clock since the store was opened, in milliseconds. Negative if the clock was
    /// set back.
    pub offset_ms: i64,
}

impl Now {
    /// Returns a reading in which both clocks show `ms`.
    pub const fn at(ms: u64) -> Now {
        Now { elapsed_ms: ms, offset_ms: 0 }
    }

    /// Returns the system time as Unix milliseconds.
    pub fn wall_ms(self) -> u64 {
        self.elapsed_ms.saturating_add_signed(self.offset_ms)
    }

    /// Returns whether `expiry` has been reached.
    pub fn is_past(self, expiry: Expiry) -> bool {
        match expiry {
            Expiry::Elapsed(at_ms) => at_ms <= self.elapsed_ms,
            Expiry::Wall(at_ms) => at_ms <= self.wall_ms(),
        }
    }

    /// Returns the milliseconds remaining until `expiry`.
    pub fn left_ms(self, expiry: Expiry) -> u64 {
        match expiry {
            Expiry::Elapsed(at_ms) => at_ms.saturating_sub(self.elapsed_ms),
            Expiry::Wall(at_ms) => at_ms.saturating_sub(self.wall_ms()),
        }
    }

    /// Converts `expiry` to Unix milliseconds, assuming that the system clock is not adjusted again.
    pub fn wall_ms_at(self, expiry: Expiry) -> u64 {
        match expiry {
            Expiry::Elapsed(at_ms) => at_ms.saturating_add_signed(self.offset_ms),
            Expiry::Wall(at_ms) => at_ms,
        }
    }
}

/// The time at which a value expires.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Expiry {
    /// A deadline on the monotonic clock, in milliseconds.
    Elapsed(u64),
    /// A deadline on the system clock, in Unix milliseconds.
    Wall(u64),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clock_changes_affect_only_absolute_expiries() {
        let hour = 3_600_000;
        for (offset_ms, left_ms) in
            [(0, hour), (hour as i64 / 2, hour / 2), (2 * hour as i64, 0), (-(hour as i64), 2 * hour)]
        {
            let now = Now { elapsed_ms: 100 * hour, offset_ms };
            let duration = Expiry::Elapsed(101 * hour);
            let moment = Expiry::Wall(101 * hour);

            assert_eq!((now.left_ms(duration), now.is_past(duration)), (hour, false), "{offset_ms}");
            assert_eq!((now.left_ms(moment), now.is_past(moment)), (left_ms, left_ms == 0), "{offset_ms}");
            assert_eq!(now.wall_ms_at(duration), (101 * hour).saturating_add_signed(offset_ms), "{offset_ms}");
            assert_eq!(now.wall_ms_at(moment), 101 * hour, "{offset_ms}");
        }
    }
}
