//! Measures a server's resident memory per idle connection.

use anyhow::Context;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use super::{KVD_HTTP, KVD_RESP, REDIS, Run, VALKEY, fill, single};
use crate::keys::{self, Dist};
use crate::load::{Clients, Traffic};
use crate::servers::{Fsync, resident_bytes};

/// File descriptors reserved for uses other than connections.
const FILES: u64 = 200;
const KEYS: u32 = 1_000;

pub(super) fn connections(run: &Run<'_>) -> anyhow::Result<()> {
    let count = run.options.idle;
    allow_connections(count)?;
    let sequence = keys::sequence(Dist::Uniform, KEYS as usize);
    run.slow_rounds(&[KVD_RESP, KVD_HTTP, VALKEY, REDIS], |side| {
        let instance = run.start(side, Fsync::Second, Some(run.server_core))?;
        let (address, pid) = (instance.server.address(side.protocol)?, instance.server.pid());
        fill(&instance.server, 0..KEYS)?;
        let mut traffic = Traffic::new(&single(side.protocol, 0), KEYS, &sequence)?;
        Clients::connect(address, 1)?.run(&mut traffic, None, |_, sent| sent > 100)?;
        let before = resident_bytes(pid)?;
        let mut clients = Clients::connect(address, count as usize)?;
        clients.run(&mut traffic, None, |_, sent| sent >= u64::from(count))?;
        let growth = resident_bytes(pid)?.saturating_sub(before);
        run.record("Resident memory per connection, B", side.name, growth as f64 / f64::from(count));
        Ok(())
    })
}

/// Raises the open file limit to allow `count` connections. Servers started later inherit the limit.
fn allow_connections(count: u32) -> anyhow::Result<()> {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let needed = u64::from(count) + FILES;
    if current.is_some_and(|current| current < needed) {
        setrlimit(Resource::Nofile, Rlimit { current: Some(needed), maximum }).with_context(|| {
            format!(
                "the system allows {maximum:?} open files, not {needed}: raise `ulimit -n` or give a smaller --idle"
            )
        })?;
    }
    Ok(())
}
