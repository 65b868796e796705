//! Runs the workloads that test batches in flight together: a hot key, renewed TTLs and large values.

use std::{fmt, thread};

use super::{RoundContext, hot_key, join, large_values, renewals};

const HOT_KEY_CLIENTS: u32 = 8;
const LARGE_VALUE_CLIENTS: u32 = 2;

/// The numbers of acknowledged writes.
#[derive(Clone, Copy, Default)]
pub(crate) struct Tally {
    pub(crate) increments: usize,
    pub(crate) renewals: usize,
    pub(crate) large_values: usize,
}

impl fmt::Display for Tally {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Tally { increments, renewals, large_values } = self;
        write!(f, "{increments} hot increments, {renewals} renewals, {large_values} large values")
    }
}

/// Runs the clients until the round is over, and checks their responses. They use the partition that faults target.
pub(crate) fn ask(context: &RoundContext) -> Result<Tally, String> {
    let partition = context.active[0];
    thread::scope(|scope| {
        let hot = (1..=HOT_KEY_CLIENTS).map(|id| scope.spawn(move || hot_key::ask(context, partition, id)));
        let hot = Vec::from_iter(hot);
        let large = (1..=LARGE_VALUE_CLIENTS).map(|id| scope.spawn(move || large_values::ask(context, partition, id)));
        let large = Vec::from_iter(large);

        let renewals = renewals::ask(context, partition);
        match [hot_key::check(join(hot)), large_values::check(join(large)), renewals] {
            [Ok(increments), Ok(large_values), Ok(renewals)] => Ok(Tally { increments, renewals, large_values }),
            results => Err(Vec::from_iter(results.into_iter().filter_map(Result::err)).join("; ")),
        }
    })
}
