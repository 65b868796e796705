//! Measures GET latency at increasing request rates.

use std::time::Duration;

use super::{KVD, REDIS, Run, VALUE_BYTES, single};
use crate::keys::{self, Dist};
use crate::load::{Clients, Traffic};
use crate::measure::pinned;
use crate::results::{PACES, pace_name};
use crate::scenarios::load::turn;
use crate::servers::Fsync;

const CONNECTIONS: usize = 50;

pub(super) fn latency(run: &Run<'_>) -> anyhow::Result<()> {
    let servers = run.start_all(&[KVD, REDIS], Fsync::Never, VALUE_BYTES)?;
    let keys = run.keys(VALUE_BYTES);
    let sequence = keys::sequence(Dist::Uniform, keys as usize);
    let length = Duration::from_secs_f64(run.options.seconds);
    for round in 1..=run.options.rounds {
        for thousands in PACES {
            for (side, server) in run.turn(round, &servers) {
                let mut traffic = Traffic::new(&single(side.protocol, 0, 1, VALUE_BYTES), keys, &sequence)?;
                let rate = Some(f64::from(thousands) * 1e3);
                let turn = pinned(Some(run.client_core), || {
                    let mut clients = Clients::connect(server.address(side.protocol)?, CONNECTIONS)?;
                    turn(&mut clients, &mut traffic, rate, length, Some(server.pid()))
                })??;
                let what = pace_name(thousands);
                run.record(&what, "p50, us", *side, turn.p50_us);
                run.record(&what, "p99, us", *side, turn.p99_us);
                run.record(&what, "p99.9, us", *side, turn.p99_9_us);
                anstream::eprintln!("round {round}: {what}: {}: p99.9 {:.0} us", side.name, turn.p99_9_us);
            }
        }
    }
    Ok(())
}
