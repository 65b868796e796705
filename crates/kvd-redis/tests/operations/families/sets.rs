//! Random requests for sets.

use super::{Exchange, Family};
use crate::generator::Random;
use crate::reply::Reply;
use crate::{Request, name_of};

pub(super) const FAMILY: Family =
    Family { name: "sets", templates: TEMPLATES, argument, is_defined: |_, _| true, reconcile };

/// The key `numbers` usually has only integers.
const TEMPLATES: &[(usize, &str)] = &[
    (1, "DEL <set>"),
    (6, "SADD <key> {{<element>}}"),
    (3, "SADD numbers {{<number>}}"),
    (4, "(SADD|SREM) <key> {<element>}"),
    (1, "SREM <set> {{<element>}}"),
    (4, "(SCARD|SMEMBERS) <set>"),
    (2, "SISMEMBER <set> <element>"),
    (2, "SMISMEMBER <set> {<element>}"),
    (4, "SMOVE <set> <key> <element>"),
    (4, "SPOP <set> [<count> | <count>]"),
    (3, "SRANDMEMBER <set> (<index> | [<index>])"),
    (2, "SSCAN <set> 0 [MATCH <pattern>] [COUNT <count>]"),
    (6, "(SINTER|SUNION|SDIFF) {<set>}"),
    (4, "(SINTERSTORE|SUNIONSTORE|SDIFFSTORE) <key> {<set>}"),
    (2, "SINTERCARD (1 <set> | 2 <set> <set>) [LIMIT <count>]"),
];

fn argument(name: &str, random: &mut Random) -> Option<String> {
    Some(match name {
        "set" if random.one_in(5) => "numbers".to_owned(),
        "set" => random.argument("key"),
        "number" => (random.rng.usize(..random.size) as i64 * 7 - 20).to_string(),
        "element" if random.one_in(3) => argument("number", random)?,
        "element" => random.argument("member"),
        _ => return None,
    })
}

fn reconcile(exchange: &mut Exchange<'_>) {
    let on_key =
        |command: &str| -> Request { command.split(' ').map(Vec::from).chain([exchange.request[1].clone()]).collect() };

    match &name_of(exchange.request)[..] {
        // The order of a small set of integers must be equal too.
        "SMEMBERS" if exchange.redis.target.call(&on_key("OBJECT ENCODING")) == Reply::Bytes(b"intset".to_vec()) => {}
        "SMEMBERS" | "SINTER" | "SUNION" | "SDIFF" => exchange.normalize(|reply| reply.sort(1)),
        "SSCAN" => exchange.complete_scans(1),
        "SRANDMEMBER" => exchange.check_sample("SISMEMBER"),
        "SPOP" => {
            // Make Redis remove the members that kvd chose.
            let ours = exchange.kvd.reply.strings();
            let theirs = exchange.redis.reply.strings();
            if !ours.is_empty() && !theirs.is_empty() {
                exchange.redis.target.call(&[on_key("SADD"), theirs].concat());
                let count = Reply::Integer(ours.len() as i64);
                assert_eq!(exchange.redis.target.call(&[on_key("SREM"), ours].concat()), count, "SPOP invents members");
            }
            exchange.clear_strings();
        }
        _ => {}
    }
}
