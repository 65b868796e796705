//! Measures GET latency while inserts grow the store to millions of keys. A final step overwrites keys at the same
//! rate, to isolate the cost of growth.

use std::ops::Range;
use std::time::Duration;

use super::expiry::{CONNECTIONS, GETS_PER_SECOND};
use super::{KVD, REDIS, Run, VALUE_BYTES, single};
use crate::keys::{self, Dist};
use crate::load::{Clients, Traffic};
use crate::measure::pinned;
use crate::results::{GROWTH, growth_name};
use crate::scenarios::during::{gets, until_done};
use crate::servers::{Fsync, Side};

/// A write rate that both servers can sustain on one core while serving GETs.
const SETS_PER_SECOND: f64 = 250_000.0;
/// Limit on the number of rounds, because each round is slow.
const ROUNDS_MAX: u32 = 3;
/// Maximum number of keys in the overwrite step.
const OVERWRITTEN_MAX: u32 = 1_000_000;

pub(super) fn growth(run: &Run<'_>) -> anyhow::Result<()> {
    for round in 1..=run.options.rounds.min(ROUNDS_MAX) {
        for side in run.turn(round, &run.sides(&[KVD, REDIS])) {
            pinned(Some(run.client_core), || once(run, *side, round))??;
        }
    }
    Ok(())
}

fn once(run: &Run<'_>, side: Side, round: u32) -> anyhow::Result<()> {
    let server = run.start(side, Fsync::Never, VALUE_BYTES, true)?;
    let address = server.address(side.protocol)?;
    let sets = single(side.protocol, 100, 1, VALUE_BYTES);
    // Load the keys that the GETs read before growth starts.
    let asked = GROWTH[0];
    Clients::fill(address, &sets, 0..asked)?;
    let sequence = keys::sequence(Dist::Uniform, asked as usize);
    let mut traffic = Traffic::new(&single(side.protocol, 0, 1, VALUE_BYTES), asked, &sequence)?;
    let mut clients = Clients::connect(address, CONNECTIONS)?;
    let mut gets_while_set = |what: &str, keys: Range<u32>| -> anyhow::Result<()> {
        let gets_until = |is_over: &dyn Fn(Duration) -> bool| {
            // A small step can finish before the first GET is sent, so require at least one.
            clients.run(&mut traffic, Some(GETS_PER_SECOND), |elapsed, sent| sent > 0 && is_over(elapsed))
        };
        let set = || Clients::fill_at(address, &sets, keys, Some(SETS_PER_SECOND));
        let gets = gets(&until_done(gets_until, set, || Ok(true))?.1);
        run.record(what, "p50, us", side, gets.p50_us);
        run.record(what, "p99.9, us", side, gets.p99_9_us);
        run.record(what, "longest, us", side, gets.longest_us);
        anstream::eprintln!("round {round}: {what}: {}: longest {:.0} us", side.name, gets.longest_us);
        Ok(())
    };
    let steps: Vec<u32> = GROWTH.into_iter().filter(|&keys| keys as usize <= run.options.keys_max).collect();
    for step in steps.windows(2) {
        gets_while_set(&growth_name(step[1]), step[0]..step[1])?;
    }
    gets_while_set("GET while keys are overwritten", 0..steps.last().copied().unwrap_or(asked).min(OVERWRITTEN_MAX))
}
