//! Kills two nodes so that some partitions lose their quorum and others do not. The healthy partitions must keep
//! serving on every surviving node, even while requests to the other partitions wait. Those requests must fail.

use std::net::Ipv4Addr;
use std::thread;
use std::time::{Duration, Instant};

use rand::rngs::SmallRng;
use rand::seq::IndexedRandom as _;

use crate::clients::RoundContext;
use crate::group::Group;
use crate::settle::SETTLE;
use crate::systems::Failure;
use crate::time::{pass, until};

/// The smallest cluster size at which the Raft group that manages the nodes keeps its quorum after two nodes fail.
pub(super) const NODES_MIN: usize = 5;

/// The latency limit for a healthy partition. It is shorter than the time that a request waits for a leader.
const SERVE: Duration = Duration::from_secs(8);

/// The delay between probes of the healthy partitions.
const PAUSE: Duration = Duration::from_millis(200);

/// Kills two nodes, checks that exactly the partitions with a quorum serve requests, and restarts the nodes.
pub(super) fn lose(group: &Group, context: &RoundContext, random: &mut SmallRng) -> Result<(), String> {
    let placements = group.placements()?;
    let split = |pair: &[usize; 2]| -> (Vec<usize>, Vec<usize>) {
        (0..placements.len()).partition(|partition| pair.iter().all(|at| placements[*partition].replicas.contains(at)))
    };
    let pairs = (0..group.size()).flat_map(|first| (0..first).map(move |second| [first, second]));
    let pairs: Vec<_> = pairs.filter(|pair| (1..placements.len()).contains(&split(pair).0.len())).collect();
    let pair = pairs.choose(random).ok_or("all partitions are on the same nodes")?;
    let (broken, healthy) = split(pair);

    let alive = (0..group.size()).filter(|at| !pair.contains(at));
    let alive: Vec<Ipv4Addr> = alive.map(|at| group.lab.machines[at].address()).collect();
    let targets = |partitions: &[usize]| -> Vec<(usize, Ipv4Addr)> {
        partitions.iter().flat_map(|partition| alive.iter().map(|node| (*partition, *node))).collect()
    };
    let all_serve = |timeout| {
        targets(&healthy).into_iter().try_for_each(|(partition, node)| {
            until(timeout, || serves(context, partition, node))
                .map_err(|why| format!("partition {partition} has a quorum but is unavailable at {node}: {why}"))
        })
    };

    for at in pair {
        group.kill(*at);
    }
    all_serve(SETTLE)?;
    thread::scope(|scope| {
        let probes = targets(&broken).into_iter().flat_map(|(partition, node)| {
            PROBES.map(|probe| scope.spawn(move || refuses(context, partition, node, probe)))
        });
        let probes: Vec<_> = probes.collect();
        while !probes.iter().all(|thread| thread.is_finished()) {
            all_serve(SERVE)?;
            pass(PAUSE);
        }
        probes.into_iter().try_for_each(|thread| thread.join().expect("it does not panic"))
    })?;

    group.expect_degraded(&group.except(pair))?;
    group.start(pair)
}

#[derive(Clone, Copy, Debug)]
enum Probe {
    RestSet,
    RestGet,
    RespSet,
    RespGet,
}

const PROBES: [Probe; 4] = [Probe::RestSet, Probe::RestGet, Probe::RespSet, Probe::RespGet];

/// Sends one probe. The failure is `Refused` only if the node reports that the partition has no leader.
fn ask(context: &RoundContext, partition: usize, node: Ipv4Addr, probe: Probe) -> Result<(), Failure> {
    let key = context.key(partition, "majority");
    let of_rest = |error: kvd_client::Error| match error.code() {
        Some("no-leader") => Failure::Refused(error.to_string()),
        _ => Failure::Unknown(error.to_string()),
    };
    let of_resp = |failure| match failure {
        Failure::Refused(text) if !text.starts_with("CLUSTERDOWN") => Failure::Unknown(text),
        failure => failure,
    };
    match probe {
        Probe::RestSet => context.timed(|| context.rest(&[node]).set(key, "1")).map(drop).map_err(of_rest),
        Probe::RestGet => context.rest(&[node]).get(key).map(drop).map_err(of_rest),
        Probe::RespSet => context.system.client(node).set(&[(key, "1".to_owned())]).remove(0).map_err(of_resp),
        Probe::RespGet => context.system.client(node).get(&key).map(drop).map_err(of_resp),
    }
}

fn serves(context: &RoundContext, partition: usize, node: Ipv4Addr) -> Result<(), String> {
    PROBES.into_iter().try_for_each(|probe| {
        let start = Instant::now();
        ask(context, partition, node, probe).map_err(|failure| format!("{probe:?}: {failure:?}"))?;
        let took = start.elapsed();
        if took < SERVE { Ok(()) } else { Err(format!("{probe:?} took {took:?}")) }
    })
}

/// Checks that a partition without a quorum rejects a probe. Unknown outcomes are retried, because the last replica may
/// briefly still consider itself the leader.
fn refuses(context: &RoundContext, partition: usize, node: Ipv4Addr, probe: Probe) -> Result<(), String> {
    let is_answered = until(SETTLE, || match ask(context, partition, node, probe) {
        Ok(()) => Ok(true),
        Err(Failure::Refused(_)) => Ok(false),
        Err(Failure::Unknown(why)) => Err(why),
    });
    match is_answered {
        Ok(false) => Ok(()),
        Ok(true) => Err(format!("partition {partition} has no quorum but served {probe:?} at {node}")),
        Err(why) => Err(format!("partition {partition} has no quorum but did not reject {probe:?} at {node}: {why}")),
    }
}
