//! Random requests for sorted sets.

use super::{Exchange, Family};
use crate::generator::Random;
use crate::reply::Reply;
use crate::{Request, Target, has_word, name_of};

pub(super) const FAMILY: Family = Family { name: "sorted sets", templates: TEMPLATES, argument, is_defined, reconcile };

/// The members of the key `names` all have the same score, and the key `set` has a plain set.
const TEMPLATES: &[(usize, &str)] = &[
    (1, "DEL <key>"),
    (6, "ZADD <key> {{<score> <member>}}"),
    (3, "ZADD names {{0 <member>}}"),
    (1, "SADD set {{<member>}}"),
    (10, "ZADD <key> [NX|XX] [GT|LT] [CH] [INCR] (<score> <member> | {<score> <member>})"),
    (3, "ZINCRBY <key> <score> <member>"),
    (3, "ZREM <key> {<member>}"),
    (1, "ZCARD <key>"),
    (1, "ZSCORE <key> <member>"),
    (1, "ZMSCORE <key> {<member>}"),
    (3, "(ZRANK|ZREVRANK) <key> <member> [WITHSCORE]"),
    (2, "ZCOUNT <key> <bound> <bound>"),
    (2, "ZLEXCOUNT (names|names|<key>) <name> <name>"),
    (4, "(ZRANGE|ZREVRANGE) <key> <index> <index> [REV] [WITHSCORES]"),
    (4, "ZRANGE <key> <bound> <bound> BYSCORE [REV] [LIMIT <index> <index>] [WITHSCORES]"),
    (3, "ZRANGE names <name> <name> BYLEX [REV] [LIMIT <index> <index>]"),
    (4, "(ZRANGEBYSCORE|ZREVRANGEBYSCORE) <key> <bound> <bound> [WITHSCORES] [LIMIT <index> <index>]"),
    (3, "(ZRANGEBYLEX|ZREVRANGEBYLEX) (names|names|<key>) <name> <name> [LIMIT <index> <index>]"),
    (
        3,
        "ZRANGESTORE <key> (<key> <index> <index> | <key> <bound> <bound> BYSCORE | names <name> <name> BYLEX) [REV] [LIMIT 1 9]",
    ),
    (1, "ZREMRANGEBYRANK <key> <index> <index>"),
    (1, "ZREMRANGEBYSCORE <key> <bound> <bound>"),
    (1, "ZREMRANGEBYLEX names <name> <name>"),
    (3, "(ZPOPMIN|ZPOPMAX) <key> [<count>]"),
    (2, "(BZPOPMIN|BZPOPMAX) {<key>} <timeout>"),
    (3, "(ZMPOP | BZMPOP <timeout>) (1 <key> | 2 <key> <key>) (MIN|MAX) [COUNT <count>]"),
    (2, "(ZUNION|ZINTER) 1 <source> [WEIGHTS <weight>] [WITHSCORES]"),
    (
        4,
        "(ZUNION|ZINTER) 3 <source> <source> <source> [WEIGHTS <weight> <weight> <weight>] [AGGREGATE (SUM|MIN|MAX)] WITHSCORES",
    ),
    (3, "(ZUNIONSTORE|ZINTERSTORE) <key> 2 <source> <source> [WEIGHTS <weight> <weight>] [AGGREGATE (SUM|MIN|MAX)]"),
    (2, "ZDIFF (1 <source> | 2 <source> <source> | 3 <source> <source> <source>) [WITHSCORES]"),
    (1, "ZDIFFSTORE <key> 2 <source> <source>"),
    (2, "ZINTERCARD (1 <source> | 2 <source> <source>) [LIMIT <count>]"),
    (3, "ZRANDMEMBER <key> [<index> | <index> WITHSCORES]"),
    (2, "ZSCAN <key> 0 [MATCH <pattern>] [COUNT <count>]"),
];

fn argument(name: &str, random: &mut Random) -> Option<String> {
    Some(match name {
        "score" if random.one_in(12) => {
            random.pick(&["inf", "-inf", "+inf", "1e30", "-2.5e-9", "1e308", "9007199254740993"])
        }
        "score" if random.one_in(4) => (f64::from(random.rng.i32(-100..100)) / 10.0).to_string(),
        "score" => random.rng.i32(-10..10).to_string(),
        "bound" if random.one_in(4) => random.pick(&["-inf", "+inf", "(inf", "(-inf", "-0", "(-0"]),
        "bound" => random.pick(&["", "("]) + &argument("score", random)?,
        "name" if random.one_in(3) => random.pick(&["-", "+"]),
        "name" => random.pick(&["[", "("]) + &random.argument("member"),
        "weight" => random.pick(&["1", "2", "-1", "0", "0.1", "inf"]),
        "source" if random.one_in(6) => "set".to_owned(),
        "source" => random.argument("key"),
        _ => return None,
    })
}

/// An interval of names has a defined result only if all scores are equal.
fn is_defined(request: &Request, redis: &mut dyn Target) -> bool {
    let name = name_of(request);
    if !name.contains("LEX") && !has_word(request, "BYLEX") {
        return true;
    }
    let Some(key) = request.get(if name == "ZRANGESTORE" { 2 } else { 1 }) else { return true };

    let members = redis.call(&[b"ZRANGE", &key[..], b"0", b"-1", b"WITHSCORES"].map(<[u8]>::to_vec).to_vec()).strings();
    members.iter().skip(1).step_by(2).all(|score| *score == members[1])
}

fn reconcile(exchange: &mut Exchange<'_>) {
    match &name_of(exchange.request)[..] {
        "ZSCAN" => {
            exchange.complete_scans(2);
            // For a large sorted set, Redis prints these scores with 17 digits.
            exchange.normalize(|reply| {
                for score in reply.items().iter_mut().skip(1).step_by(2) {
                    let number: f64 = score.to_string().parse().expect("a score is a number");
                    *score = Reply::Status((number + 0.0).to_string());
                }
            });
        }
        "ZRANDMEMBER" => exchange.check_sample("ZSCORE"),
        _ => {}
    }

    // kvd stores negative zero as zero.
    exchange.normalize(|reply| {
        reply.walk(&mut |reply| match reply {
            Reply::Bytes(text) | Reply::Double(text) if text == b"-0" => *text = b"0".to_vec(),
            _ => {}
        });
    });
}
