//! Copies random values from kvd to a peer and back with DUMP and RESTORE, and also from the peer to kvd and back.

use std::collections::BTreeSet;

use crate::dumps::{contents, dump, restore};
use crate::families::{FAMILIES, Family};
use crate::generator::{KEYS, round};
use crate::reply::{Protocol, Reply};
use crate::servers::{Server, Wrapper};
use crate::{Request, Target, words};

/// The RDB types of a hash with expiring fields that only Redis reads, and that only Valkey reads.
const REDIS_EXPIRING_HASH: u8 = 24;
const VALKEY_EXPIRING_HASH: u8 = 22;

/// Returns requests for values at the limits of the encodings of lengths and integers.
fn extreme_values() -> Vec<Request> {
    let mut lines = vec!["FLUSHALL".to_owned(), "SET k0 a".to_owned(), "SETRANGE k0 100000 b".to_owned()];
    for len in [0, 63, 64, 125, 126, 4_095, 4_096, 16_377, 16_378, 16_379, 16_384, 2_097_146, 2_097_147] {
        let string = "x".repeat(len);
        lines.extend([format!("RPUSH k1 {string} {len}"), format!("XADD k2 {len}-1 f {string} {string} v")]);
    }
    for number in [127, 128, 4_095, 4_096, 1 << 23, 1 << 63, u64::MAX] {
        lines.extend([format!("XADD k3 {number}-0 f v"), format!("XADD k3 {number}-{number} f v")]);
    }
    lines.push(format!("XADD k2 * {}", ["f v"; 40_000].join(" ")));
    lines.iter().map(|line| words(line)).collect()
}

/// Creates keys on `source`, and checks that they are the same after a trip to `other`. Returns the types that made the trip.
fn travel(
    family: &Family,
    requests: &[Request],
    source: &mut Server,
    other: &mut Server,
    has_valkey: bool,
) -> Vec<String> {
    for request in requests {
        if (family.is_defined)(request, source) {
            source.call(request);
        }
    }

    let mut kinds = Vec::new();
    for key in KEYS {
        let original = contents(source, key);
        if original == Reply::Null {
            continue;
        }

        let payload = dump(source, key);
        let is_foreign = |payload: &[u8]| has_valkey && payload[0] == REDIS_EXPIRING_HASH;
        let reply = restore(other, key, &payload);
        assert_eq!(reply == "+OK", !is_foreign(&payload), "{key}: {reply}");
        if payload[0] == VALKEY_EXPIRING_HASH {
            assert_eq!(contents(other, key).to_string(), original.to_string(), "{key}");
        } else if !is_foreign(&payload) {
            assert_eq!(restore(source, "copy", &dump(other, key)), "+OK", "{key}");
            let copy = contents(source, "copy");
            assert!(copy == original, "{key} has changed:\n{:.2000}\n{:.2000}", original.to_string(), copy.to_string());
            kinds.push(other.call(&words(&format!("TYPE {key}"))).to_string());
        }
    }
    kinds
}

#[test]
#[ignore = "needs Redis and Valkey: make test-commands"]
fn payloads_make_the_round_trip_through_both_peers() {
    let mut rounds = vec![(&FAMILIES[0], extreme_values())];
    rounds.extend(FAMILIES.iter().flat_map(|family| (1..4).map(move |seed| (family, round(family, seed)))));

    for variable in ["REDIS_8_SERVER", "VALKEY_SERVER"] {
        let mut kvd = Server::kvd(Protocol::Resp2, Wrapper::Plain);
        let mut peer = Server::peer(variable, Protocol::Resp2, Wrapper::Plain);
        // The peer then checks every block of a payload, instead of only the headers.
        peer.call(&words("CONFIG SET sanitize-dump-payload yes"));

        let has_valkey = variable == "VALKEY_SERVER";
        let mut kinds = BTreeSet::new();
        for (family, requests) in &rounds {
            kinds.extend(travel(family, requests, &mut kvd, &mut peer, has_valkey));
            travel(family, requests, &mut peer, &mut kvd, has_valkey);
        }
        assert_eq!(Vec::from_iter(kinds), ["+hash", "+list", "+set", "+stream", "+string", "+zset"]);
    }
}
