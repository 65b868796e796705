//! Measures how the key count affects GET cost and memory per key. Each key count has its own server, and every round
//! measures all of them, so changes in machine speed affect them equally.

use super::cells::{CONNECTIONS_USUAL, Cell, turns};
use super::{KVD, REDIS, Run, VALUE_BYTES, single};
use crate::keys::{self, Dist};
use crate::load::{Clients, Protocol};
use crate::results::{KEYS, keys_name, store_name};
use crate::servers::{Fsync, Server, Side, resident_bytes};

/// Pipeline depths. System calls dominate at depth 1, and lookups at depth 64.
const DEPTHS: [usize; 2] = [1, 64];

/// Servers loaded with the same number of keys, and their access sequence.
struct Filled {
    keys: u32,
    servers: Vec<(Side, Server)>,
    sequence: Vec<u32>,
}

pub(super) fn keys(run: &Run<'_>) -> anyhow::Result<()> {
    let numbers = KEYS.into_iter().filter(|&keys| keys as usize <= run.options.keys_max);
    let all = numbers.map(|keys| fill(run, keys)).collect::<anyhow::Result<Vec<_>>>()?;
    for round in 1..=run.options.rounds {
        for Filled { keys, servers, sequence } in &all {
            let cell = |depth| Cell {
                what: keys_name(*keys, depth),
                shape: single(Protocol::Resp, 0, depth, VALUE_BYTES),
                connections: CONNECTIONS_USUAL,
            };
            turns(run, round, servers, &DEPTHS.map(cell), (*keys, sequence), run.options.seconds)?;
        }
    }
    Ok(())
}

fn fill(run: &Run<'_>, keys: u32) -> anyhow::Result<Filled> {
    let fill = |side: Side| {
        let server = run.start(side, Fsync::Never, VALUE_BYTES, true)?;
        let empty = resident_bytes(server.pid())?;
        Clients::fill(server.address(side.protocol)?, &single(side.protocol, 100, 1, VALUE_BYTES), 0..keys)?;
        let each = resident_bytes(server.pid())?.saturating_sub(empty) as f64 / f64::from(keys);
        run.record(&store_name(keys), "resident bytes per key", side, each);
        Ok((side, server))
    };
    let servers = run.sides(&[KVD, REDIS]).into_iter().map(fill).collect::<anyhow::Result<Vec<_>>>()?;
    Ok(Filled { keys, servers, sequence: keys::sequence(Dist::Uniform, keys as usize) })
}
