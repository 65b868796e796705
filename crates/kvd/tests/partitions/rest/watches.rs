//! Tests watches on a partitioned store.

use std::collections::BTreeSet;

use kvd_testkit::{EventStream, Nodes};
use serde_json::Value;

use super::{PARTITIONS, client, expect_problem, partition_of, send};

/// Returns the data and the ID of the next event.
fn next(stream: &mut EventStream) -> (Value, String) {
    let block = stream.next_event();
    (serde_json::from_str(&block.data.unwrap()).unwrap(), block.ids.unwrap())
}

fn key(data: &Value) -> String {
    data["events"][0]["key"].as_str().unwrap().to_owned()
}

pub(super) fn watch_covers_all_partitions_and_resumes_on_any_node(nodes: &Nodes) {
    let mut first = EventStream::open(nodes[0].address(), "/v1/watch", "");
    let revision = client(&nodes[1]).set("a", "1").unwrap().etag.unwrap().revision;
    let (data, id) = next(&mut first);
    assert_eq!((&data["partition"], &data["revision"]), (&partition_of("a").into(), &revision.0.into()));
    assert_eq!(id.split('-').count(), usize::from(PARTITIONS));

    client(&nodes[1]).database(1).unwrap().set("a", "elsewhere").unwrap();
    for key in ["b", "c", "{a}2"] {
        client(&nodes[2]).set(key, vec![b'x'; 300 << 10]).unwrap();
    }
    for node in nodes.iter() {
        let mut resumed = EventStream::open(node.address(), "/v1/watch", &format!("Last-Event-ID: {id}\n"));
        assert_eq!(resumed.head().header("kvd-store"), first.head().header("kvd-store"));
        let keys: BTreeSet<_> = (0..3).map(|_| key(&next(&mut resumed).0)).collect();
        assert!(keys.iter().eq(["b", "c", "{a}2"]), "{keys:?}");
    }

    let (data, id) = next(&mut EventStream::open(nodes[3].address(), &format!("/v1/watch?key=a&from={revision}"), ""));
    assert_eq!(key(&data), "a");
    assert!(id.starts_with(&format!("{revision}.")), "{id}");

    let mut all = EventStream::open(nodes[3].address(), "/v1/watch?db=1&from=1", "");
    assert_eq!(next(&mut all).0["events"][0]["value"], "elsewhere");
    client(&nodes[1]).database(1).unwrap().delete_all().unwrap();
    assert_eq!(next(&mut all).0["events"][0]["op"], "clear");

    expect_problem(&send(&nodes[1], "GET /v1/watch?from=2", ""), 400, "bad-query");
    expect_problem(&send(&nodes[1], "GET /v1/watch\nLast-Event-ID: 2\n", ""), 400, "bad-header");
    expect_problem(&send(&nodes[1], "GET /v1/watch\nLast-Event-ID: 1-1-1-999\n", ""), 410, "snapshot-too-old");
}
