//! Tests listing and deleting by prefix on a partitioned store.

use std::collections::BTreeSet;

use kvd_client::{ListOptions, ListValues};
use kvd_testkit::Nodes;

use super::{check_revisions, client, expect_problem, expect_success, fill, send};

/// Returns the sorted keys and prefixes of each page. Consecutive pages are requested from different nodes.
fn pages(nodes: &Nodes, options: &ListOptions) -> Vec<Vec<String>> {
    let mut pages = Vec::new();
    let mut cursor = None;
    loop {
        let page = client(&nodes[pages.len() % nodes.len()]).page(options, cursor.as_deref()).unwrap();
        assert!(!options.sorted || page.items.is_sorted_by_key(|item| &item.key));
        let names = page.items.iter().map(|item| &item.key).chain(page.prefixes.iter().flatten());
        let mut names: Vec<_> = names.map(|name| name.as_text().unwrap().to_owned()).collect();
        names.sort();
        pages.push(names);
        cursor = page.cursor;
        if cursor.is_none() {
            return pages;
        }
    }
}

pub(super) fn lists_cover_all_partitions(nodes: &Nodes) {
    // The keys with the hash tag `{t}` sort next to each other and are all in one partition.
    let keys = (0..100).flat_map(|n| [format!("k{n}"), format!("dir{}/{n}", n % 7), format!("m{{t}}{n}")]);
    let keys = Vec::from_iter(BTreeSet::from_iter(keys));
    fill(&nodes[0], &keys);

    for (prefix, limit) in [("", 37), ("", 1_000), ("k", 20), ("m{t}", 30), ("none", 5)] {
        let wanted: Vec<_> = keys.iter().filter(|key| key.starts_with(prefix)).cloned().collect();
        let options = ListOptions { limit: Some(limit), ..ListOptions::of_prefix(prefix) };
        let sorted = pages(nodes, &ListOptions { sorted: true, ..options.clone() });
        assert!(sorted.iter().filter(|page| !page.is_empty()).eq(wanted.chunks(limit)), "{prefix}: {sorted:?}");

        let unsorted = pages(nodes, &options);
        let mut all = unsorted.concat();
        all.sort();
        assert!(all == wanted && unsorted.iter().all(|page| page.len() <= limit), "{prefix}: {unsorted:?}");
    }

    let folders = ListOptions { limit: Some(3), delimiter: Some(b"/".to_vec()), ..ListOptions::of_prefix("d") };
    assert_eq!(pages(nodes, &folders).concat(), (0..7).map(|n| format!("dir{n}/")).collect::<Vec<_>>());

    check_revisions(&send(&nodes[1], "GET /v1/keys?sort=key&limit=1", ""), 4);
    check_revisions(&send(&nodes[1], "GET /v1/keys?prefix=m%7Bt%7D&read=2", ""), 1);
    expect_problem(&send(&nodes[1], "GET /v1/keys?read=2", ""), 400, "bad-query");
    expect_problem(&send(&nodes[1], "GET /v1/keys?cursor=9", ""), 400, "bad-cursor");
    expect_problem(&send(&nodes[1], "GET /v1/keys?limit=10001", ""), 400, "limit-exceeded");

    client(&nodes[1]).database(2).unwrap().set("k", "other").unwrap();
    let deleted = send(&nodes[2], "DELETE /v1/keys?prefix=k", "");
    check_revisions(&deleted, 4);
    assert_eq!(expect_success(&deleted)["deleted"], 100);
    assert_eq!(client(&nodes[3]).delete_prefix("m{t}").unwrap().deleted, 100);
    assert_eq!(client(&nodes[3]).delete_all().unwrap().deleted, 100);
    assert_eq!(expect_success(&send(&nodes[0], "GET /v1/keys?db=2&values=full", ""))["items"][0]["value"], "other");
    assert_eq!(client(&nodes[3]).database(2).unwrap().delete_all().unwrap().deleted, 1);
}

pub(super) fn large_values_make_pages_short_and_lose_no_key(nodes: &Nodes) {
    let keys = ["a", "b", "c", "{t}1", "{t}2", "{t}3", "{t}4"];
    for key in keys {
        client(&nodes[0]).set(key, vec![b'x'; 3 << 20]).unwrap();
    }
    let found = pages(nodes, &ListOptions { sorted: true, values: ListValues::Full, ..ListOptions::default() });
    assert!(found.len() > 1 && found.concat() == keys, "{found:?}");
}
