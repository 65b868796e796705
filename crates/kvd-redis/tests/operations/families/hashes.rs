//! Random requests for hashes.

use super::{Exchange, Family};
use crate::generator::Random;
use crate::reply::Reply;
use crate::{Request, Target, name_of, words};

pub(super) const FAMILY: Family = Family { name: "hashes", templates: TEMPLATES, argument, is_defined, reconcile };

const TEMPLATES: &[(usize, &str)] = &[
    (1, "DEL <key>"),
    (5, "HSET <key> {{<member> <value>}}"),
    (6, "(HSET|HMSET) <key> {<member> <value>}"),
    (2, "HSETNX <key> <member> <value>"),
    (4, "HDEL <key> ({<member>} | {<member>} | {{<member>}})"),
    (4, "(HGET|HEXISTS|HSTRLEN) <key> <member>"),
    (2, "HMGET <key> {<member>}"),
    (4, "(HLEN|HGETALL|HKEYS|HVALS) <key>"),
    (4, "(HINCRBY|HINCRBYFLOAT) <key> <member> <value>"),
    (3, "HRANDFIELD <key> [<index> | <index> WITHVALUES]"),
    (2, "HSCAN <key> 0 [MATCH <pattern>] [COUNT <count>] [NOVALUES]"),
    (
        6,
        "(HEXPIRE <key> <ttl> | HPEXPIRE <key> <ttl-ms>) [NX|XX|GT|LT] FIELDS (1 <member> | 3 <member> <member> <member>)",
    ),
    (
        6,
        "(HEXPIREAT <key> <time> | HPEXPIREAT <key> <time-ms>) [NX|XX|GT|LT] FIELDS (1 <member> | 2 <member> <member>)",
    ),
    (6, "(HTTL|HPTTL|HEXPIRETIME|HPEXPIRETIME|HPERSIST) <key> FIELDS (1 <member> | 3 <member> <member> <member>)"),
    (1, "HGETDEL <key> FIELDS (1 <member> | 2 <member> <member>)"),
    (2, "HGETEX <key> [EX <ttl> | PX <ttl-ms> | EXAT <time> | PXAT <time-ms> | PERSIST] FIELDS 2 <member> <member>"),
    (2, "HSETEX <key> [FNX|FXX] [EX <ttl> | PXAT <time-ms> | KEEPTTL] FIELDS 2 <member> <value> <member> <value>"),
];

/// The difference between the clocks of the two servers that a reply may show.
const TOLERANCE_SECONDS: i64 = 120;

fn argument(name: &str, random: &mut Random) -> Option<String> {
    Some(match name {
        "value" if random.one_in(6) => random.argument("member"),
        "value" if random.one_in(12) => random.pick(&["9223372036854775807", "-9223372036854775808", "inf", "1e2"]),
        "value" if random.one_in(5) => (f64::from(random.rng.i32(-40..40)) / 8.0).to_string(),
        "value" => random.rng.i32(-9..10).to_string(),
        "ttl" | "ttl-ms" | "time" | "time-ms" if random.one_in(8) => random.pick(&["0", "0", "70368744177664"]),
        // Any two of these times are far apart, so GT and LT do not depend on when the requests run.
        "ttl" => ((random.rng.usize(1..100) * 1_000 + random.step) * 1_000).to_string(),
        "ttl-ms" => argument("ttl", random)? + "000",
        "time" => random.rng.u64(9_000_000_000..9_000_000_003).to_string(),
        "time-ms" => random.pick(&["9000000000000", "9000000000001", "9000000001999"]),
        _ => return None,
    })
}

fn is_defined(request: &Request, redis: &mut dyn Target) -> bool {
    let name = name_of(request);
    // A field must not expire during the test.
    let is_soon = |time: &[u8]| (1..7).contains(&time.len()) && time != b"0" && time.iter().all(u8::is_ascii_digit);

    match (&name[..], &request[1..]) {
        // Redis 8 has other syntax errors for these commands than Redis 7.4.
        ("HEXPIRE" | "HPEXPIRE" | "HEXPIREAT" | "HPEXPIREAT", [_, time, ..]) => !is_soon(time) && !is_redis_8(redis),
        ("HGETDEL" | "HGETEX" | "HSETEX", _) => {
            let is_relative = |word: &[u8]| word.eq_ignore_ascii_case(b"ex") || word.eq_ignore_ascii_case(b"px");
            is_redis_8(redis) && !request.windows(2).any(|pair| is_relative(&pair[0]) && is_soon(&pair[1]))
        }
        // kvd adds exactly where Redis rounds to 64 bits.
        ("HINCRBYFLOAT", [key, field, increment]) => {
            let value = redis.call(&vec![b"HGET".to_vec(), key.clone(), field.clone()]).strings();
            value.iter().chain([increment]).all(|number| number.len() < 12)
        }
        _ => true,
    }
}

fn is_redis_8(redis: &mut dyn Target) -> bool {
    !redis.call(&words("COMMAND INFO HGETEX")).strings().is_empty()
}

fn reconcile(exchange: &mut Exchange<'_>) {
    match &name_of(exchange.request)[..] {
        "HGETALL" => exchange.normalize(|reply| reply.sort(2)),
        "HKEYS" | "HVALS" => exchange.normalize(|reply| reply.sort(1)),
        "HSCAN" => {
            // NOVALUES can also be a pattern.
            let is_option =
                |pair: &[Vec<u8>]| !pair[0].eq_ignore_ascii_case(b"match") && pair[1].eq_ignore_ascii_case(b"novalues");
            exchange.complete_scans(if exchange.request[2..].windows(2).any(is_option) { 1 } else { 2 });
        }
        "HRANDFIELD" => exchange.check_sample("HGET"),
        "HTTL" | "HEXPIRETIME" => accept_close_times(exchange, TOLERANCE_SECONDS),
        "HPTTL" | "HPEXPIRETIME" => accept_close_times(exchange, TOLERANCE_SECONDS * 1_000),
        "HSET" | "HMSET" | "HINCRBY" | "HINCRBYFLOAT" | "HEXPIREAT" | "HPEXPIREAT" | "HGETEX" => {
            exchange.accept_unchanged()
        }
        "HSETEX" => exchange.redis.events.retain(|event| exchange.kvd.events.contains(event)),
        _ => {}
    }
}

fn accept_close_times(exchange: &mut Exchange<'_>, tolerance: i64) {
    for pair in exchange.kvd.reply.items().iter_mut().zip(exchange.redis.reply.items()) {
        if let (Reply::Integer(ours @ 0..), Reply::Integer(theirs @ 0..)) = pair
            && (*ours - *theirs).abs() <= tolerance
        {
            *ours = *theirs;
        }
    }
}
