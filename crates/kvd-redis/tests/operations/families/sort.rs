//! Random requests for SORT.

use super::{Exchange, Family};
use crate::generator::Random;
use crate::reply::Reply;
use crate::{Request, Target, has_word, name_of};

pub(super) const FAMILY: Family = Family { name: "sort", templates: TEMPLATES, argument, is_defined, reconcile };

/// For an element N, the key `wN` has a string, and the key `hN` has a hash.
const TEMPLATES: &[(usize, &str)] = &[
    (2, "DEL <key>"),
    (3, "(RPUSH|SADD) <key> {{<element>}}"),
    (2, "ZADD <key> {{<index> <element>}}"),
    (1, "RPUSH list {<member>}"),
    (4, "SET <string-key> <weight>"),
    (4, "HSET <hash-key> f <weight>"),
    (12, "(SORT|SORT_RO) <key> [BY <lookup>] [LIMIT <index> <index>] [{GET <lookup>}] [ASC|DESC|DESC] [ALPHA]"),
    (4, "SORT <key> BY <lookup> [LIMIT <index> <count>] [DESC]"),
    (4, "SORT <key> [BY <lookup>] [LIMIT <index> <index>] [GET <lookup>] [DESC] [ALPHA] STORE (<key>|list|list)"),
];

fn argument(name: &str, random: &mut Random) -> Option<String> {
    Some(match name {
        "element" => random.rng.usize(..random.size).to_string(),
        "string-key" => format!("w{}", argument("element", random)?),
        "hash-key" => format!("h{}", argument("element", random)?),
        "weight" if random.one_in(8) => random.pick(&["", " 2", "inf", "-1e3", "-0", "0.5", "x"]),
        "weight" => random.rng.i32(-9..10).to_string(),
        "lookup" => random.pick(&["w*", "w*", "h*->f", "h*->f", "h*", "w*->f", "h*->", "h*->g", "#", "nosort"]),
        _ => return None,
    })
}

/// Redis does not define the order of an unsorted set, or of elements with equal text weights.
fn is_defined(request: &Request, redis: &mut dyn Target) -> bool {
    if !name_of(request).starts_with("SORT") || !has_word(request, "BY") {
        return true;
    }

    let is_unsorted = request.windows(2).any(|pair| pair[0].eq_ignore_ascii_case(b"by") && !pair[1].contains(&b'*'));
    if !is_unsorted {
        return !has_word(request, "ALPHA");
    }

    let is_stored = request[request.len() - 2].eq_ignore_ascii_case(b"store");
    is_stored || redis.call(&vec![b"TYPE".to_vec(), request[1].clone()]) != Reply::Status("set".into())
}

fn reconcile(exchange: &mut Exchange<'_>) {
    match &name_of(exchange.request)[..] {
        "SMEMBERS" => exchange.normalize(|reply| reply.sort(1)),
        "HSET" => exchange.accept_unchanged(),
        _ => {}
    }
}
