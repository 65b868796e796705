//! Races a defragmentation that moves every record with writers, readers and resizes.

use kvd_engine::{Config, Engine, Heap};

use crate::client::{Client, Journal, spawn};
use crate::run::passes;

fn moves_beside_reads_and_writes() {
    let heap = Heap::default();
    let engine =
        Engine::open(Config { heap: heap.clone(), segment_buckets_max: 1, journal: true, ..Config::default() });
    Client::new(&engine).multi_set(&[(1, 1), (2, 1), (3, 1), (4, 1)]);

    let mover = spawn(&engine, move |_| {
        let mut pass = heap.defragment();
        while pass.advance(&mut |_| true) {}
    });
    let writer = spawn(&engine, |client| {
        client.multi_set(&[(1, 2), (2, 2), (10, 1), (11, 1)]);
        client.delete(3);
        client.maintain();
    });
    let reader = spawn(&engine, |client| {
        let view = client.engine.view().unwrap();
        assert_eq!(client.get_once(4), Some((1, 1)));
        [client.multi_get(&[1, 2, 3]), client.look(&view, &[1, 2, 3, 10])]
    });

    mover.join().unwrap();
    writer.join().unwrap();
    let reads = reader.join().unwrap();
    let journal = Journal::of(&engine);
    for read in &reads {
        journal.check(read);
    }
}

#[test]
fn readers_and_writers_do_not_notice_moves() {
    passes(moves_beside_reads_and_writes);
}
