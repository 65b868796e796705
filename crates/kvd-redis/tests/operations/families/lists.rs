//! Random requests for lists.

use super::{Exchange, Family};
use crate::generator::Random;
use crate::name_of;

pub(super) const FAMILY: Family =
    Family { name: "lists", templates: TEMPLATES, argument, is_defined: |_, _| true, reconcile };

const TEMPLATES: &[(usize, &str)] = &[
    (1, "DEL <key>"),
    (5, "(LPUSH|RPUSH) <key> {{<element>}}"),
    (5, "(LPUSH|RPUSH|LPUSHX|RPUSHX) <key> {<element>}"),
    (5, "(LPOP|RPOP) <key> [<count>]"),
    (2, "(BLPOP|BRPOP) {<key>} <timeout>"),
    (3, "(LMPOP | BLMPOP <timeout>) (1 <key> | 2 <key> <key>) (LEFT|RIGHT) [COUNT <count>]"),
    (3, "LMOVE <key> <key> (LEFT|RIGHT) (LEFT|RIGHT)"),
    (2, "BLMOVE <key> <key> (LEFT|RIGHT) (LEFT|RIGHT) <timeout>"),
    (2, "(RPOPLPUSH <key> <key> | BRPOPLPUSH <key> <key> <timeout>)"),
    (1, "LLEN <key>"),
    (2, "LINDEX <key> <index>"),
    (4, "LRANGE <key> <index> <index>"),
    (2, "LSET <key> <index> <element>"),
    (2, "LTRIM <key> <index> <index>"),
    (3, "LINSERT <key> (BEFORE|AFTER) <element> <element>"),
    (4, "LREM <key> <index> <element>"),
    (5, "LPOS <key> <element> [RANK <index>] [COUNT <count>] [MAXLEN <count>]"),
];

fn argument(name: &str, random: &mut Random) -> Option<String> {
    // One frequent element gives LREM and LPOS runs of matches.
    (name == "element").then(|| if random.one_in(3) { "m1".to_owned() } else { random.argument("member") })
}

fn reconcile(exchange: &mut Exchange<'_>) {
    if let "LSET" | "LTRIM" = &name_of(exchange.request)[..] {
        exchange.accept_unchanged();
    }
}
