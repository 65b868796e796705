//! Runs random requests without a reference. The store checks the form of each reply, and replays the edits.

use std::collections::BTreeSet;

use crate::Target;
use crate::families::FAMILIES;
use crate::generator::round;
use crate::reply::Protocol;
use crate::store::{Store, definition, operations};

#[test]
fn every_command_succeeds_and_fails_and_its_edits_replay() {
    let mut results = BTreeSet::new();
    for family in FAMILIES {
        let mut store = Store::new(Protocol::Resp3, Some(1_800_000_000_000));
        for request in (0..8).flat_map(|seed| round(family, seed)) {
            let reply = store.call(&request);
            results.extend(definition(&request).map(|spec| (spec.name, reply.is_error())));
        }
        assert!(store.changes > 0, "the requests for {} change nothing", family.name);
    }

    let names = operations().map(|spec| spec.name);
    let missing: Vec<_> =
        names.flat_map(|name| [(name, false), (name, true)]).filter(|result| !results.contains(result)).collect();
    assert_eq!(missing, [], "these commands never had this result, where true is an error");
}
