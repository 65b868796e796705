//! Random requests for HyperLogLogs.

use super::{Exchange, Family};
use crate::generator::Random;
use crate::name_of;

pub(super) const FAMILY: Family =
    Family { name: "hyperloglogs", templates: TEMPLATES, argument, is_defined: |_, _| true, reconcile };

const TEMPLATES: &[(usize, &str)] = &[
    (1, "DEL <key>"),
    (8, "PFADD <key> {{<element>}}"),
    (4, "PFADD <key> [{<member>}]"),
    (6, "PFCOUNT <key> [{<key>}]"),
    (2, "PFMERGE <key> [<key> | {<key>}]"),
    (2, "GET <key>"),
];

fn argument(name: &str, random: &mut Random) -> Option<String> {
    (name == "element").then(|| (0..random.rng.usize(..20)).map(|_| random.rng.alphanumeric()).collect())
}

fn reconcile(exchange: &mut Exchange<'_>) {
    // A changed string has no edits, and therefore no events. The server adds those events.
    exchange.accept_unchanged();
    if name_of(exchange.request) == "GET" {
        // Equal HyperLogLogs can have different bytes, so each server continues with the other's string instead.
        let [ours, theirs] = [&mut exchange.kvd, &mut exchange.redis].map(|side| side.reply.strings());
        for (side, strings) in [(&mut exchange.kvd, theirs), (&mut exchange.redis, ours)] {
            for string in strings {
                side.target.call(&vec![b"SET".to_vec(), exchange.request[1].clone(), string]);
            }
        }
        exchange.clear_strings();
    }
}
