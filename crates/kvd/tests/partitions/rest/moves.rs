//! Tests nodes joining and failing while clients write, read and watch.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use kvd_client::{Client, Format, ListOptions, WatchEvent, WatchOptions, Watched, blocking};
use kvd_testkit::Nodes;

use super::files::export;
use super::{PARTITIONS, client, expect_problem, partition_of, send};

/// A guard that stops the load threads when dropped, even if the test panics.
struct StopOnDrop<'a>(&'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed); // Relaxed: the flag publishes no other data
    }
}

/// Returns one key for each partition.
fn counters() -> Vec<String> {
    let of = |partition| (0..).map(|n| format!("n{n}")).find(|key| partition_of(key) == partition).unwrap();
    (0..PARTITIONS).map(of).collect()
}

/// Reads events until every counter has reached `to`, and checks that each event increments its counter by one.
fn follow(watch: &mut impl Iterator<Item = Watched>, seen: &mut BTreeMap<String, i64>, to: i64) {
    while seen.values().any(|count| *count < to) {
        let Some(Watched::Commit(commit)) = watch.next() else { panic!("the watch lagged or ended") };
        let [WatchEvent::Set { key, value, .. }] = &commit.events[..] else { panic!("{commit:?}") };
        let count = seen.get_mut(key.as_text().unwrap()).unwrap();
        *count += 1;
        assert_eq!(value, &count.to_string(), "a commit was missed or delivered twice");
    }
}

#[test]
fn requests_survive_node_joins_and_watches_survive_node_failure() {
    let mut nodes = Nodes::start(PARTITIONS, 3);
    let keys = counters();
    let writer = client(&nodes[0]);
    let reader = client(&nodes[1]);
    let watcher = blocking::Client::new(Client::builder(&nodes[2].url()).or(&nodes[1].url()).build().unwrap()).unwrap();
    let mut watch =
        watcher.watch(WatchOptions { from: Some(kvd_client::Revision(1)), ..Default::default() }).map(Result::unwrap);
    let mut seen: BTreeMap<_, _> = keys.iter().map(|key| (key.clone(), 0)).collect();

    let count_up = |to: i64| {
        for key in &keys {
            let counted = if to % 2 == 0 { writer.update(|tx| tx.increment(key, 1)) } else { writer.increment(key, 1) };
            assert_eq!(counted.unwrap().value, to);
        }
    };
    count_up(1);
    follow(&mut watch, &mut seen, 1);

    let is_over = AtomicBool::new(false);
    let is_running = || !is_over.load(Ordering::Relaxed); // Relaxed: the flag publishes no other data
    let rounds = thread::scope(|scope| {
        let stop_guard = StopOnDrop(&is_over);
        let writing =
            scope.spawn(|| (2..).take_while(|_| is_running()).inspect(|to| count_up(*to)).last().unwrap_or(1));
        scope.spawn(|| {
            while is_running() {
                assert!(reader.get_many(&keys).unwrap().items.iter().all(|item| item.found.is_some()));
                for sorted in [false, true] {
                    let pages = reader.pages(ListOptions { limit: Some(3), sorted, ..ListOptions::default() });
                    assert_eq!(pages.map(|page| page.unwrap().items.len()).sum::<usize>(), keys.len());
                }
                assert!(export(&reader, true, Format::Json).ends_with(b"{\"end\":true,\"items\":4}\n"));
            }
        });

        nodes.add();
        nodes.add();
        nodes.settle();
        drop(stop_guard);
        writing.join().unwrap()
    });
    follow(&mut watch, &mut seen, rounds);

    // Kill the node that serves the watch. Reads succeed again once their partitions have a leader.
    nodes[2].kill();
    while writer.get_many(&keys).is_err() {}
    count_up(rounds + 1);
    follow(&mut watch, &mut seen, rounds + 1);
}

#[test]
#[ignore = "slow: make test-full"]
fn prefix_delete_changes_nothing_if_a_partition_is_unavailable() {
    let mut nodes = Nodes::start(PARTITIONS, 4);
    let keys = counters();
    let placement = nodes.settle();

    let replicas = |partition: usize| placement["partitions"][partition]["replicas"].as_array().unwrap().clone();
    let id = |node: usize| {
        let mut all = placement["nodes"].as_array().unwrap().iter();
        all.find(|entry| entry["address"] == nodes.peer_address(node)).unwrap()["id"].clone()
    };
    let without = |pair: [usize; 2]| {
        let has_both = |partition: &usize| pair.iter().all(|node| replicas(*partition).contains(&id(*node)));
        (0..keys.len()).filter(has_both).count()
    };
    let mut pairs = (1..4).flat_map(|first| (1..first).map(move |second| [first, second]));
    let pair = pairs.find(|pair| (1..keys.len()).contains(&without(*pair))).unwrap();

    super::fill(&nodes[0], &keys);
    for node in pair {
        nodes[node].kill();
    }

    expect_problem(&send(&nodes[0], "DELETE /v1/keys?prefix=n", ""), 503, "no-leader");
    nodes[pair[0]].restart();
    let all = client(&nodes[0]).get_many(&keys).unwrap();
    assert!(all.items.iter().all(|item| item.found.is_some()), "{all:?}");
}
