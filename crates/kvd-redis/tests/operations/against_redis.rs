//! Sends the same random requests to kvd and to Redis, and compares the replies, the keyspace notifications and the data.
//!
//! | Variable | Meaning |
//! |---|---|
//! | `REDIS_SERVER`, `KVD` | The absolute paths of the programs |
//! | `SEEDS` | The rounds to run, such as `0..100` |
//! | `FAMILY` | The only family to test, such as `streams` |

use std::collections::BTreeSet;
use std::ops::Range;

use crate::dumps::{dump, restore};
use crate::families::{Exchange, FAMILIES, Family, Side};
use crate::generator::{KEYS, round};
use crate::reply::{Protocol, Reply};
use crate::servers::{Server, Wrapper};
use crate::store::{Store, definition};
use crate::{Request, Target, read_all, show, words};

/// The number of differences after which a test stops.
const DIFFERENCES_MAX: usize = 8;
/// The number of characters that a report shows of a request or reply.
const SHOWN_CHARS_MAX: usize = 500;

#[test]
#[ignore = "needs Redis: make test-commands"]
fn operations_match() {
    let mut differences = Vec::new();
    for (protocol, default_seeds) in [(Protocol::Resp2, 0..4), (Protocol::Resp3, 4..8)] {
        let mut store = Store::new(protocol, None);
        let mut redis = Server::redis(protocol, Wrapper::Plain).with_events();
        compare(&mut store, &mut redis, seeds(default_seeds), &format!("{protocol:?}"), &mut differences);
    }
    assert!(differences.is_empty(), "{}", differences.join("\n\n"));
}

#[test]
#[ignore = "needs Redis: make test-commands"]
fn the_server_matches() {
    let mut differences = Vec::new();
    let mut seed = 101;
    for wrapper in [Wrapper::Plain, Wrapper::Multi, Wrapper::Script] {
        for protocol in [Protocol::Resp2, Protocol::Resp3] {
            let mut kvd = Server::kvd(protocol, wrapper);
            let mut redis = Server::redis(protocol, wrapper);
            let context = format!("{protocol:?}, {wrapper:?}");
            compare(&mut kvd, &mut redis, seeds(seed..seed + 1), &context, &mut differences);
            seed += 1;
        }
    }
    assert!(differences.is_empty(), "{}", differences.join("\n\n"));
}

fn seeds(default: Range<u64>) -> Range<u64> {
    let Ok(text) = std::env::var("SEEDS") else { return default };
    let range = text.split_once("..").and_then(|(start, end)| Some(start.parse().ok()?..end.parse().ok()?));
    range.unwrap_or_else(|| panic!("expected SEEDS to be a range such as 0..100, found {text}"))
}

/// Runs the rounds of every family, and adds the first difference of each round to `differences`.
fn compare(
    kvd: &mut dyn Target,
    redis: &mut dyn Target,
    seeds: Range<u64>,
    context: &str,
    differences: &mut Vec<String>,
) {
    let only = std::env::var("FAMILY").ok();
    let families: Vec<_> =
        FAMILIES.iter().filter(|family| only.as_ref().is_none_or(|name| name == family.name)).collect();
    assert!(!families.is_empty(), "no family has the name {only:?}");

    for seed in seeds {
        for family in &families {
            if differences.len() < DIFFERENCES_MAX
                && let Err(difference) = compare_round(family, seed, kvd, redis)
            {
                differences.push(format!("{}, seed {seed}, {context}: {difference}", family.name));
            }
        }
    }
}

fn compare_round(family: &Family, seed: u64, kvd: &mut dyn Target, redis: &mut dyn Target) -> Result<(), String> {
    for request in round(family, seed) {
        if (family.is_defined)(&request, redis) {
            compare_request(family, &request, kvd, redis)?;
        }
    }

    for key in KEYS {
        let kind = compare_request(family, &words(&format!("TYPE {key}")), kvd, redis)?;
        // The bytes of a HyperLogLog may differ in its cached count.
        let Some(read_all) = read_all(key, &kind).filter(|request| request[0] != b"GET") else { continue };
        compare_request(family, &read_all, kvd, redis)?;

        // Each server must get the same data from the other's payload.
        let ours = dump(kvd, key);
        let theirs = dump(redis, key);
        for reply in [restore(kvd, key, &theirs), restore(redis, key, &ours)] {
            assert_eq!(reply, "+OK", "{}, seed {seed}, {key}", family.name);
        }
        compare_request(family, &read_all, kvd, redis).map_err(|difference| format!("after RESTORE, {difference}"))?;
    }
    Ok(())
}

fn compare_request(
    family: &Family,
    request: &Request,
    kvd: &mut dyn Target,
    redis: &mut dyn Target,
) -> Result<Reply, String> {
    let mut exchange = Exchange { request, kvd: execute(request, kvd), redis: execute(request, redis) };
    let compares_events = definition(request).is_some();
    if !exchange.kvd.reply.is_error() && !exchange.redis.reply.is_error() {
        (family.reconcile)(&mut exchange);
    }

    let Exchange { kvd, mut redis, .. } = exchange;
    // An operation that deletes a key has no edits for it, and therefore no events. The server adds those events.
    let deleted: BTreeSet<_> =
        redis.events.iter().filter_map(|event| event.strip_suffix(" del")).map(str::to_owned).collect();
    redis.events.retain(|event| event.rsplit_once(' ').is_none_or(|(key, _)| !deleted.contains(key)));

    let [ours, theirs] = [kvd, redis].map(|mut side| {
        side.events.sort();
        (side.reply, if compares_events { side.events } else { Vec::new() })
    });
    if ours == theirs {
        return Ok(ours.0);
    }

    let [ours, theirs] = [ours, theirs].map(|(reply, events)| format!("{reply}, events {events:?}"));
    let equal_chars = ours.chars().zip(theirs.chars()).take_while(|(a, b)| a == b).count();
    let excerpt = |text: &str, start: usize| text.chars().skip(start).take(SHOWN_CHARS_MAX).collect::<String>();
    let [ours, theirs] = [ours, theirs].map(|text| excerpt(&text, equal_chars.saturating_sub(SHOWN_CHARS_MAX / 2)));
    Err(format!("{}\n  kvd:   {ours}\n  Redis: {theirs}", excerpt(&show(request), 0)))
}

fn execute<'a>(request: &Request, target: &'a mut dyn Target) -> Side<'a> {
    // Drop the events of the requests that reconciled the previous replies.
    target.take_events();
    let reply = target.call(request);
    Side { reply, events: target.take_events(), target }
}
