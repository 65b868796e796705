//! Measures GET latency while inserts grow the store.

use std::time::Duration;

use super::during::{CONNECTIONS, GETS_PER_SECOND, record_latency, until_done};
use super::{Run, STORES, fill, single};
use crate::keys::{self, Dist};
use crate::load::{Clients, Traffic};
use crate::measure::pinned;
use crate::servers::Fsync;

/// A write rate that all servers can sustain on one core, with a journal and while serving GETs.
const SETS_PER_SECOND: f64 = 200_000.0;
/// The maximum number of keys that the GETs read. They are loaded before the store grows.
const READ_KEYS_MAX: u32 = 1_000;

pub(super) fn growth(run: &Run<'_>) -> anyhow::Result<()> {
    let (read, all) = (READ_KEYS_MAX.min(run.keys() / 2), run.keys());
    let sequence = keys::sequence(Dist::Uniform, read as usize);
    run.slow_rounds(&STORES, |side| {
        let instance = run.start(side, Fsync::Second, Some(run.server_core))?;
        let address = instance.server.address(side.protocol)?;
        fill(&instance.server, 0..read)?;
        let mut traffic = Traffic::new(&single(side.protocol, 0), read, &sequence)?;
        let mut clients = Clients::connect(address, CONNECTIONS)?;
        let gets_until = |is_over: &dyn Fn(Duration) -> bool| {
            clients.run(&mut traffic, Some(GETS_PER_SECOND), |elapsed, sent| sent > 0 && is_over(elapsed))
        };
        let insert = || Clients::fill_at(address, &single(side.protocol, 100), read..all, Some(SETS_PER_SECOND));
        let (_, during) = pinned(Some(run.client_core), || until_done(gets_until, insert, || Ok(true)))??;
        record_latency(run, "while the store grows", side, &during);
        Ok(())
    })
}
