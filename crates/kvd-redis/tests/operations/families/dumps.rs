//! Random requests for DUMP and RESTORE. Every family also swaps its keys between the servers at the end of each round.

use super::{Exchange, Family};
use crate::dumps::recorded;
use crate::generator::{HEX_PREFIX, Random};
use crate::reply::Reply;
use crate::{Request, Target, has_word, name_of};

pub(super) const FAMILY: Family = Family { name: "dumps", templates: TEMPLATES, argument, is_defined, reconcile };

const TEMPLATES: &[(usize, &str)] = &[
    (2, "DEL <key>"),
    (4, "(DUMP|TYPE) <key>"),
    (
        8,
        "RESTORE <key> (0|0|100000000|-1) <payload> [REPLACE|REPLACE REPLACE] [IDLETIME <index>] [FREQ (<index>|255|256)]",
    ),
    (4, "RESTORE <key> (0|1000|4000000000000) <payload> ABSTTL (REPLACE|[FREQ 1] [IDLETIME 1])"),
    (2, "RESTORE-ASKING <key> (0|100000000|-1) <payload> [REPLACE]"),
];

fn argument(name: &str, random: &mut Random) -> Option<String> {
    if name != "payload" {
        return None;
    }

    // Redis 7.4 reads no newer payloads. The families of streams know how to compare those.
    let is_usable = |server: &str, name: &str| ["redis-6.2", "redis-7.4"].contains(&server) && !name.contains("stream");
    let payloads: Vec<_> =
        recorded().filter(|(server, name, _)| is_usable(server, name)).map(|(.., hex)| hex).collect();
    let hex = random.pick(&payloads);
    let cut = if random.one_in(10) { 2 } else { 0 };
    Some(format!("{HEX_PREFIX}{}", &hex[cut..]))
}

/// Rules out a TTL that is so short that the key expires during the round, or so long that it overflows in Redis.
fn is_defined(request: &Request, _: &mut dyn Target) -> bool {
    let is_risky = |ttl: &Vec<u8>| matches!(&ttl[..], b"1" | b"2" | b"1000" | b"9223372036854775807");
    !name_of(request).starts_with("RESTORE") || has_word(request, "ABSTTL") || !request.get(2).is_some_and(is_risky)
}

fn reconcile(exchange: &mut Exchange<'_>) {
    match &name_of(exchange.request)[..] {
        "DUMP" => exchange.clear_strings(),
        // The notification of a string comes from the server, and not from the operation.
        "RESTORE" | "RESTORE-ASKING" => {
            let kind = exchange.kvd.target.call(&vec![b"TYPE".to_vec(), exchange.request[1].clone()]);
            if kind == Reply::Status("string".into()) {
                exchange.accept_unchanged();
            }
        }
        "HGETALL" => exchange.normalize(|reply| reply.sort(2)),
        "SMEMBERS" => exchange.normalize(|reply| reply.sort(1)),
        _ => {}
    }
}
