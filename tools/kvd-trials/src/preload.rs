//! The data that a store holds before the first fault. It gives snapshots a realistic size, and every member must still have
//! all of it after each fault.

use std::thread;

use kvd_client::{Bytes, Key, ListOptions, Reads, Revision, Set};
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};

use crate::clients::tags;
use crate::group::Group;
use crate::settle::SETTLE;
use crate::time::until;

const PREFIX: &str = "preloaded/";

const VALUE_BYTES: usize = 10_000;

/// The number of keys in one write request. All keys of a request are in the same partition.
const BATCH: usize = 25;

const WRITERS: usize = 8;

/// How many values are read from each member after a fault.
const SAMPLES: usize = 16;

fn count(group: &Group) -> usize {
    group.setup.store_mb as usize * 1_000_000 / VALUE_BYTES
}

fn key(tags: &[String], number: usize) -> String {
    format!("{PREFIX}{number}{}", tags[number / BATCH % tags.len()])
}

/// Returns a key's value, which is random so that it cannot be compressed.
fn value(number: usize) -> Bytes {
    let mut value = vec![0; VALUE_BYTES];
    SmallRng::seed_from_u64(number as u64).fill(&mut value[..]);
    value.into()
}

/// Writes the data.
pub(crate) fn write(group: &Group) -> Result<(), String> {
    let count = count(group);
    let tags = tags(group.setup.partitions);
    let set = |number| Set::new(Key::new(key(&tags, number).into_bytes()).expect("the key is short"), value(number));
    let write = |writer: usize| {
        let client = group.client(0);
        (0..count).step_by(BATCH).skip(writer).step_by(WRITERS).try_for_each(|first| {
            let batch = || (first..count.min(first + BATCH)).map(set).collect();
            until(SETTLE, || client.set_many(batch()).map(drop).map_err(|error| format!("cannot preload: {error}")))
        })
    };

    thread::scope(|scope| {
        let writers: Vec<_> = (0..WRITERS).map(|writer| scope.spawn(move || write(writer))).collect();
        writers.into_iter().try_for_each(|writer| writer.join().expect("a panic exits the process"))
    })
}

/// Checks by local reads that every member has every key, that the ETags agree, and that a sample of the values is intact.
pub(crate) fn check(group: &Group) -> Result<(), String> {
    let count = count(group);
    let tags = tags(group.setup.partitions);
    let mut first_etags = None;
    for at in 0..group.size() {
        let client = group.client(at).reading(Reads::Local(Revision(0)));
        let name = group.name(at);
        let unreadable = |error: kvd_client::Error| format!("cannot read the preloaded keys of {name}: {error}");

        let mut etags = until(SETTLE, || {
            let mut etags = Vec::new();
            for page in client.pages(ListOptions { limit: Some(10_000), ..ListOptions::of_prefix(PREFIX) }) {
                let items = page.map_err(unreadable)?.items.into_iter();
                etags.extend(items.map(|item| (item.key.as_bytes().to_vec(), item.meta.and_then(|meta| meta.etag))));
            }
            Ok(etags)
        })?;
        etags.sort_by(|left, right| left.0.cmp(&right.0));
        etags.dedup();

        if etags.len() != count {
            return Err(format!("{name} has {} of {count} preloaded keys", etags.len()));
        }
        if *first_etags.get_or_insert_with(|| etags.clone()) != etags {
            return Err(format!("{} and {name} have different ETags for preloaded keys", group.name(0)));
        }

        for number in (0..SAMPLES.min(count)).map(|_| rand::random_range(0..count)) {
            let key = key(&tags, number);
            let found = until(SETTLE, || client.get(&key).map_err(unreadable))?;
            if found.map(|found| found.bytes) != Some(value(number)) {
                return Err(format!("{name} has a wrong value for {key}"));
            }
        }
    }
    Ok(())
}
