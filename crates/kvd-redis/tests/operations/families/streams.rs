//! Random requests for streams. Entries get explicit times, because the servers read the clock at different moments.

use super::{Exchange, Family};
use crate::generator::Random;
use crate::reply::Reply;
use crate::store::system_time_ms;
use crate::{Request, Target, has_word, name_of};

pub(super) const FAMILY: Family = Family { name: "streams", templates: TEMPLATES, argument, is_defined, reconcile };

/// Keeps one group busy on one stream, which reaches the states that need many successful commands.
pub(super) const GROUPS: Family = Family { name: "groups", templates: GROUP_TEMPLATES, ..FAMILY };

/// Times are compared in this unit, which is much longer than a round.
const TIME_UNIT_MS: i64 = 10_000_000;

const TEMPLATES: &[(usize, &str)] = &[
    (1, "(DEL <key> | XLEN <key> | XLEN <key> | XLEN <key>)"),
    (1, "MANY XADD k0 <new> f <member>"),
    (30, "XADD <key> <new> {<member> <member>}"),
    (
        4,
        "XADD <key> [NOMKSTREAM] [MAXLEN [=] <length> | MINID [=] <id> | MAXLEN ~ <length> [LIMIT <count>]] (<new>|<id>) f v",
    ),
    (2, "XTRIM <key> (MAXLEN [=|~] <length> | MINID [=|~] <id> | MAXLEN ~ <length> LIMIT <count>)"),
    (4, "XDEL <key> {<id>}"),
    (2, "XSETID <key> (<id>|<new>) [ENTRIESADDED <length>] [MAXDELETEDID <id>]"),
    (3, "XRANGE <key> (-|<bound>) (+|<bound>) [COUNT <index>]"),
    (3, "XREVRANGE <key> (+|<bound>) (-|<bound>) [COUNT <index>]"),
    (4, "XREAD [COUNT <index>] [BLOCK <count>] STREAMS (<key> (<id>|$|+|0) | <key> <key> (<id>|$|+) (<id>|$|+))"),
    (5, "XGROUP CREATE <key> <group> (0|$|<id>) [MKSTREAM] [ENTRIESREAD <index>]"),
    (2, "XGROUP SETID <key> <group> (0|$|<id>) [ENTRIESREAD <index>]"),
    (1, "XGROUP (DESTROY <key> <group> | DELCONSUMER <key> <group> <consumer>)"),
    (1, "XGROUP (CREATECONSUMER|DELCONSUMER) <key> <group> <consumer>"),
    (10, "XREADGROUP GROUP <group> <consumer> (COUNT <count> | [BLOCK <count>] [NOACK]) STREAMS <key> (>|>|>|0|<id>)"),
    (2, "XREADGROUP GROUP <group> <consumer> [COUNT <count>] STREAMS <key> <key> (>|>|0|$|+) (>|0)"),
    (4, "XACK <key> <group> {<id>}"),
    (2, "XPENDING <key> <group>"),
    (4, "XPENDING <key> <group> [IDLE <idle-min>] (-|<bound>) (+|<bound>) <index> [<consumer>]"),
    (
        6,
        "XCLAIM <key> <group> <consumer> <idle-min> {<id>} [IDLE <idle> | TIME 1000] [RETRYCOUNT <index>] [FORCE] [JUSTID] \
         [LASTID <id>]",
    ),
    (4, "XAUTOCLAIM <key> <group> <consumer> <idle-min> (0|-|<bound>) [COUNT <count>] [JUSTID]"),
    (3, "XINFO STREAM <key> [FULL | FULL COUNT <index>]"),
    (5, "XINFO GROUPS <key>"),
    (2, "XINFO CONSUMERS <key> <group>"),
];

const GROUP_TEMPLATES: &[(usize, &str)] = &[
    (1, "MANY XADD k0 <time> f v"),
    (20, "XADD k0 <time> f v"),
    (5, "XGROUP CREATE k0 <group> (0|$|<recent>) MKSTREAM"),
    (2, "XGROUP SETID k0 g (0|$|<recent>) [ENTRIESREAD <length>]"),
    (2, "XTRIM k0 (MAXLEN <length> | MINID <recent>)"),
    (4, "XDEL k0 <recent>"),
    (15, "XREADGROUP GROUP <group> <consumer> (COUNT 1 | COUNT <count>) STREAMS k0 (>|>|>|<recent>)"),
    (4, "XACK k0 g {<recent>}"),
    (5, "XCLAIM k0 g <consumer> <idle-min> {<recent>} [IDLE <idle>] [FORCE] [JUSTID]"),
    (4, "XAUTOCLAIM k0 g <consumer> <idle-min> (0|<recent>) COUNT <count> [JUSTID]"),
    (3, "XPENDING k0 g [- + <count> [<consumer>]]"),
    (1, "XGROUP DELCONSUMER k0 g <consumer>"),
    (20, "XINFO GROUPS k0"),
];

fn argument(name: &str, random: &mut Random) -> Option<String> {
    // The time advances slowly in rounds with few members, so that random IDs often exist.
    let time = 1 + random.step / (200 / random.size).max(5);

    Some(match name {
        // In large rounds, most entries go to one stream.
        "key" if random.size > 100 && !random.one_in(8) => "k0".to_owned(),
        "new" if random.one_in(3_000) => {
            random.pick(&["18446744073709551615-18446744073709551614", "900-18446744073709551615"])
        }
        "new" if random.one_in(8) => format!("{time}{}", random.pick(&["", "-3"])),
        "new" | "time" => format!("{time}-*"),
        "recent" => format!("{}-{}", time.saturating_sub(random.rng.usize(..3)), random.rng.usize(..4)),
        "id" if random.one_in(50) => {
            random.pick(&["0", "0-1", "18446744073709551615", "18446744073709551615-18446744073709551615"])
        }
        "id" if random.one_in(5) => random.rng.usize(..=time).to_string(),
        "id" => format!("{}-{}", random.rng.usize(1..=time), random.rng.usize(..3)),
        "bound" => random.pick(&["", "", "("]) + &argument("id", random)?,
        "length" => random.rng.usize(..random.size).to_string(),
        "group" => random.pick(&["g", "g", "g", "g2", ""]),
        "consumer" => random.pick(&["alice", "bob", "b"]),
        "idle" => (random.rng.i64(0..3) * 2 * TIME_UNIT_MS).to_string(),
        "idle-min" => random.pick(&["0", "0", "-5", "15000000", "35000000"]),
        _ => return None,
    })
}

/// Rules out short idle times, which make the result depend on the speed of the test.
fn is_defined(request: &Request, _: &mut dyn Target) -> bool {
    let name = name_of(request);
    let has_idle_time = name.ends_with("CLAIM") || name == "XPENDING" && has_word(request, "IDLE");
    if !has_idle_time {
        return true;
    }

    let idle_ms_min = request.get(4).and_then(|text| String::from_utf8_lossy(text).parse::<i64>().ok());
    !idle_ms_min.is_some_and(|ms| (1..TIME_UNIT_MS).contains(&ms))
}

fn reconcile(exchange: &mut Exchange<'_>) {
    let request = exchange.request;
    match &name_of(request)[..] {
        "XADD" | "XTRIM" if has_word(request, "~") => trim_equally(exchange),
        "XPENDING" => exchange.normalize(|reply| {
            for entry in reply.items() {
                if let [_, _, Reply::Integer(idle_ms), _] = entry.items() {
                    *idle_ms = coarse(*idle_ms);
                }
            }
        }),
        "XINFO" => exchange.normalize(|reply| reply.walk(&mut normalize_fields)),
        _ => {}
    }
}

fn coarse(elapsed_ms: i64) -> i64 {
    (elapsed_ms / TIME_UNIT_MS).min(100)
}

/// Removes the precise times and the details of storage from one map of XINFO.
fn normalize_fields(map: &mut Reply) {
    let age = |time_ms: i64| coarse(system_time_ms().cast_signed() - time_ms);
    for [name, value] in map.items().as_chunks_mut().0 {
        let Reply::Bytes(name) = name else { continue };
        match (&name[..], value) {
            (_, Reply::Integer(-1)) => {}
            (b"radix-tree-keys" | b"radix-tree-nodes", Reply::Integer(count)) => *count = 0,
            (b"idle" | b"inactive", Reply::Integer(ms)) => *ms = coarse(*ms),
            (b"seen-time" | b"active-time", Reply::Integer(ms)) => *ms = age(*ms),
            (b"pending", entries) => {
                for entry in entries.items() {
                    if let [.., Reply::Integer(ms), _] = entry.items() {
                        *ms = age(*ms);
                    }
                }
            }
            _ => {}
        }
    }
}

/// Trims both streams to the same length, because each server decides how much approximate trimming removes.
fn trim_equally(exchange: &mut Exchange<'_>) {
    let request = exchange.request;
    let key = &request[1];
    let lengths =
        [&mut exchange.kvd, &mut exchange.redis].map(|side| side.target.call(&vec![b"XLEN".to_vec(), key.clone()]));
    let [Reply::Integer(ours), Reply::Integer(theirs)] = lengths else { panic!("XLEN returns {lengths:?}") };

    for (side, len) in [(&mut exchange.kvd, ours), (&mut exchange.redis, theirs)] {
        let shortest = ours.min(theirs).to_string().into_bytes();
        side.target.call(&vec![b"XTRIM".to_vec(), key.clone(), b"MAXLEN".to_vec(), shortest]);
        side.events.retain(|event| !event.ends_with(" xtrim"));
        // The length before XTRIM must be equal.
        if name_of(request) == "XTRIM"
            && let Reply::Integer(removed) = &mut side.reply
        {
            *removed += len;
        }
    }
}
