//! Measures GET latency while half of the keys expire at once. Servers are not pinned, so background expiry can use
//! another core as it would in production.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::ensure;

use super::during::{CONNECTIONS, GETS_PER_SECOND, record_latency, until_done};
use super::{Run, STORES, fill, single};
use crate::keys::{self, Dist};
use crate::load::{Clients, Shape, Traffic};
use crate::servers::Fsync;

/// The time allowed for loading the expiring keys, as a multiple of the time taken to load the permanent keys.
const LEAD: u32 = 3;
/// Additional time for loading the expiring keys, which covers a log rewrite or a slow fsync.
const MARGIN: Duration = Duration::from_secs(2);

pub(super) fn expiry(run: &Run<'_>) -> anyhow::Result<()> {
    let half = run.keys() / 2;
    let sequence = keys::sequence(Dist::Uniform, half as usize);
    run.slow_rounds(&STORES, |side| {
        let instance = run.start(side, Fsync::Second, None)?;
        let (server, begun) = (&instance.server, Instant::now());
        let address = server.address(side.protocol)?;
        fill(server, 0..half)?;
        let moment = SystemTime::now() + LEAD * begun.elapsed() + MARGIN;
        let expires_at_ms = Some(moment.duration_since(UNIX_EPOCH)?.as_millis() as u64);
        Clients::fill(address, &Shape { expires_at_ms, ..single(side.protocol, 100) }, half..2 * half)?;
        server.wait_for_background_work()?;
        ensure!(SystemTime::now() < moment, "the keys expired before the server had loaded them: is the machine busy?");

        let mut traffic = Traffic::new(&single(side.protocol, 0), half, &sequence)?;
        let mut clients = Clients::connect(address, CONNECTIONS)?;
        let mut gets_until = |is_over: &dyn Fn(Duration) -> bool| {
            clients.run(&mut traffic, Some(GETS_PER_SECOND), |elapsed, sent| sent > 0 && is_over(elapsed))
        };
        record_latency(run, "before the keys expire", side, &gets_until(&|_| SystemTime::now() >= moment)?);
        let are_gone = || Ok(server.resp("DBSIZE")?.parse::<u32>()? == half);
        let (seconds, during) = until_done(gets_until, || Ok(()), are_gone)?;
        record_latency(run, "while the keys expire", side, &during);
        run.record("Time until the keys are removed, s", side.name, seconds);
        Ok(())
    })
}
