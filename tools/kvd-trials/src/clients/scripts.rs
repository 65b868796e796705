//! A Lua workload with a counter in database 1 and a lock in database 0.
//!
//! The lock issues fencing tokens and protects a sum, which its holder reads and writes in separate requests. A slow
//! holder may lose its lease, in which case it writes nothing.

use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use rand::SeedableRng;
use rand::rngs::SmallRng;

use super::counts::{Count, Counts};
use super::{RoundContext, unique};
use crate::systems::resp::{Resp, Script};
use crate::systems::{Client as _, Failure};

/// A Lua script that increments a counter with a separate GET and SET, so the increment is atomic only if the script
/// runs atomically.
const COUNT: Script = Script {
    text: "local count = (redis.call('get', KEYS[1]) or 0) + 1 redis.call('set', KEYS[1], count) return count",
    sha1: "5572d0fdaaba7cc3cb77ec3ea4d034c1d46704a8",
};

/// A Lua script that acquires the lock. It returns the fencing token, or 0 if another client holds the lock.
const ACQUIRE: Script = Script {
    text: "return redis.call('set', KEYS[1], ARGV[1], 'nx', 'px', 1000) and redis.call('incr', KEYS[2]) or 0",
    sha1: "1cda3091b18570c1dacd00124915816bb2b66f5f",
};

/// A Lua script that writes the protected sum and releases the lock. It returns the newest fencing token, or 0 if the
/// caller's lease has expired.
const RELEASE: Script = Script {
    text: "if redis.call('get', KEYS[1]) ~= ARGV[1] then return 0 end \
           redis.call('set', KEYS[3], ARGV[2]) redis.call('del', KEYS[1]) return tonumber(redis.call('get', KEYS[2]))",
    sha1: "7fea0f1f64689a11fdde6b6d908ada26665d7920",
};

/// The time that a repaired, idle cluster may take to increment the counter and grant the lock once.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);

/// The script results that a client has recorded.
#[derive(Default)]
pub(crate) struct ScriptResults {
    counter: Counts,
    tokens: Counts,
    sums: Counts,
    /// Evidence of two simultaneous lock holders: the holder's fencing token and a different token that was the newest
    /// at that time.
    overlap: Option<(i64, i64)>,
    last_failure: Option<Failure>,
}

pub(super) fn connect(address: Ipv4Addr, database: u8) -> Resp {
    Resp::new((address, 6679).into()).in_database(database)
}

/// Increments the counter and takes the lock repeatedly until the run is over.
pub(crate) fn ask(context: &RoundContext, partition: usize, id: u32) -> ScriptResults {
    ask_until(context, partition, id, |_| context.is_over())
}

fn ask_until(
    context: &RoundContext,
    partition: usize,
    id: u32,
    is_done: impl Fn(&ScriptResults) -> bool,
) -> ScriptResults {
    let mut random = SmallRng::seed_from_u64(id.into());
    let mut connect_to_any = |database| connect(context.any(&mut random), database);
    let mut counter_client = connect_to_any(1);
    let mut lock_client = connect_to_any(0);
    let mut results = ScriptResults::default();
    let mut round = 0;

    while !is_done(&results) {
        round += 1;
        if let Err(failure) = count(context, partition, &mut counter_client, &mut results.counter) {
            context.note_failure(&failure);
            counter_client = connect_to_any(1);
            results.last_failure = Some(failure);
        }

        if let Err(failure) =
            add_under_lock(context, partition, &mut lock_client, &unique(id, round).to_string(), &mut results)
        {
            context.note_failure(&failure);
            lock_client = connect_to_any(0);
            results.last_failure = Some(failure);
        }
        context.pause();
    }
    results
}

/// Sends a request that may increment a counter, and records its outcome.
fn take(
    context: &RoundContext,
    counts: &mut Counts,
    request: impl FnOnce() -> Result<Option<i64>, Failure>,
) -> Result<Option<i64>, Failure> {
    let requested_at = context.clock.tick();
    let outcome = request();
    match outcome {
        Ok(Some(number)) => counts.values.push(Count { number, requested_at, responded_at: context.clock.tick() }),
        Err(Failure::Unknown(_)) => counts.unknown += 1,
        Ok(None) | Err(Failure::Refused(_)) => {}
    }
    outcome
}

fn count(context: &RoundContext, partition: usize, client: &mut Resp, counts: &mut Counts) -> Result<(), Failure> {
    let key = context.key(partition, "s/counter");
    take(context, counts, || client.eval(&COUNT, &[&key], &[]).map(Some)).map(drop)
}

fn add_under_lock(
    context: &RoundContext,
    partition: usize,
    client: &mut Resp,
    owner: &str,
    results: &mut ScriptResults,
) -> Result<(), Failure> {
    let names = ["lock", "token", "sum"].map(|name| context.key(partition, &format!("s/{name}")));
    let keys = names.each_ref().map(String::as_str);
    let acquire = || client.eval(&ACQUIRE, &keys[..2], &[owner]).map(|token| (token != 0).then_some(token));
    let Some(token) = take(context, &mut results.tokens, acquire)? else { return Ok(()) };

    let sum = client.get(keys[2])?.map_or(0, |sum| sum.parse::<i64>().expect("only holders write there")) + 1;
    let release = || {
        let newest = client.eval(&RELEASE, &keys, &[owner, &sum.to_string()])?;
        if newest != 0 && newest != token {
            results.overlap = Some((token, newest));
        }
        Ok((newest != 0).then_some(sum))
    };
    take(context, &mut results.sums, release).map(drop)
}

/// Checks the clients' results. Returns the numbers of acknowledged increments and of acknowledged writes under the
/// lock.
pub(crate) fn check(
    context: &RoundContext,
    partition: usize,
    clients: Vec<ScriptResults>,
) -> Result<(usize, usize), String> {
    // Run one more client to detect whether the last increments were lost, and to verify that scripts work at all.
    let start = Instant::now();
    let has_both = |results: &ScriptResults| !results.counter.values.is_empty() && !results.sums.values.is_empty();
    let mut merged =
        ask_until(context, partition, 0, |results| has_both(results) || start.elapsed() > RECOVERY_TIMEOUT);
    if !has_both(&merged) {
        return Err(format!(
            "the counter or the lock does not work after the faults were repaired: {:?}",
            merged.last_failure
        ));
    }

    for results in clients {
        merged.counter.add(results.counter);
        merged.tokens.add(results.tokens);
        merged.sums.add(results.sums);
        merged.overlap = merged.overlap.or(results.overlap);
    }
    if let Some((token, newest)) = merged.overlap {
        return Err(format!("the holder of token {token} wrote while the lock's newest token was {newest}"));
    }

    let acknowledged = (merged.counter.values.len(), merged.sums.values.len());
    merged.counter.check("the counter")?;
    merged.tokens.check("the lock's counter of tokens")?;
    merged.sums.check("the sum under the lock")?;
    Ok(acknowledged)
}
