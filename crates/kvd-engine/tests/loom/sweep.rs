//! Races the expiry sweep with a set that has a TTL. The sweep resets the segment's earliest-expiry bound before
//! scanning, and the set lowers that bound after storing its key. In every interleaving, a later sweep must find the
//! key.

use kvd_engine::{Config, Engine};
use kvd_types::{Condition, Ttl};

use super::{Client, Verdict, ensure, holds};

/// A key outside the bucket that the sweep locks.
const KEY: &str = "a";

fn a_set_beside_a_sweep() -> Verdict {
    let engine = Engine::open(Config::default());
    let [mut writer, mut sweeper] = std::array::from_fn(|_| Client::new(&engine));
    engine.tick(10);
    writer.set(KEY);
    writer.set_if("gone", Condition::Always, Ttl::At(20));
    engine.tick(20);

    // This sweep removes the expired key but leaves the segment's earliest-expiry bound unchanged. The concurrent sweep
    // below resets that bound.
    engine.sweep(&mut sweeper.worker, 1);

    let writer = writer.spawn(|client| client.set_if(KEY, Condition::Always, Ttl::At(30)));
    let sweeper = sweeper.spawn(|client| client.engine.sweep(&mut client.worker, 1));
    let (mut sweeper, _lag_ms) = sweeper.join().unwrap();
    writer.join().unwrap();

    engine.tick(30);
    for _ in 0..2 {
        engine.sweep(&mut sweeper.worker, 1);
    }
    let keys = engine.stats().totals.keys;
    ensure(keys == 0, || format!("{keys} expired keys are never swept"))
}

#[test]
fn key_set_during_a_sweep_is_swept_later() {
    holds(2, a_set_beside_a_sweep);
}
