//! Measures GET latency while half of the keys expire at once. Servers are not pinned, so background expiry can use
//! another core as it would in production.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::ensure;

use super::{KVD, REDIS, Run, VALUE_BYTES, single};
use crate::keys::{self, Dist};
use crate::load::{Clients, Shape, Traffic};
use crate::scenarios::during::{gets, until_done};
use crate::servers::{Fsync, Side};

pub(super) const CONNECTIONS: usize = 16;
/// A rate far below either server's capacity, so that high latency indicates a pause.
pub(super) const GETS_PER_SECOND: f64 = 5_000.0;
/// Time allowed for loading the expiring keys, as a multiple of the time taken to load the permanent keys.
const LEAD: f64 = 2.0;

pub(super) fn expiry(run: &Run<'_>) -> anyhow::Result<()> {
    for round in 1..=run.options.rounds {
        for side in run.turn(round, &run.sides(&[KVD, REDIS])) {
            once(run, *side, round)?;
        }
    }
    Ok(())
}

fn once(run: &Run<'_>, side: Side, round: u32) -> anyhow::Result<()> {
    let keys = run.keys(VALUE_BYTES);
    let server = run.start(side, Fsync::Never, VALUE_BYTES, false)?;
    let address = server.address(side.protocol)?;
    let begun = SystemTime::now();
    Clients::fill(address, &single(side.protocol, 100, 1, VALUE_BYTES), 0..keys)?;
    let quiet = Duration::from_secs_f64(run.options.seconds);
    let moment = SystemTime::now() + begun.elapsed()?.mul_f64(LEAD) + Duration::from_secs(1) + quiet;
    let expires_at_ms = Some(moment.duration_since(UNIX_EPOCH)?.as_millis() as u64);
    let expiring = Shape { expires_at_ms, ..single(side.protocol, 100, 1, VALUE_BYTES) };
    Clients::fill(address, &expiring, keys..2 * keys)?;
    let time_left = moment.duration_since(SystemTime::now()).unwrap_or_default();
    ensure!(
        time_left >= quiet,
        "{} loaded the expiring keys too slowly: only {time_left:?} remain before they \
         expire",
        side.name
    );

    let sequence = keys::sequence(Dist::Uniform, keys as usize);
    let mut traffic = Traffic::new(&single(side.protocol, 0, 1, VALUE_BYTES), keys, &sequence)?;
    let mut clients = Clients::connect(address, CONNECTIONS)?;
    let mut gets_until = |is_over: &dyn Fn(Duration) -> bool| {
        clients.run(&mut traffic, Some(GETS_PER_SECOND), |elapsed, _| is_over(elapsed))
    };
    let without = gets(&gets_until(&|_| SystemTime::now() >= moment)?);
    let are_gone = || Ok(server.resp("DBSIZE")?.parse::<u32>()? == keys);
    let (seconds, during) = until_done(gets_until, || Ok(()), are_gone)?;
    let during = gets(&during);
    let what = |figure: &str, value| run.record(figure, "microseconds", side, value);
    what("p50 without", without.p50_us);
    what("p50 while they expire", during.p50_us);
    what("p99.9 without", without.p99_9_us);
    what("p99.9 while they expire", during.p99_9_us);
    what("longest without", without.longest_us);
    what("longest while they expire", during.longest_us);
    what("until all are gone", seconds * 1e6);
    anstream::eprintln!(
        "round {round}: {keys} keys expire: {}: p99.9 of gets {:.0} us, {:.0} us without; gone in {seconds:.2} s",
        side.name,
        during.p99_9_us,
        without.p99_9_us
    );
    Ok(())
}
