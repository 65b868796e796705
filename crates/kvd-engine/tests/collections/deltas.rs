//! Tests changes to plain strings that are journaled as deltas.

use std::task::{Context, Poll, Waker};

use kvd_testkit::scaled;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;

fn set(name: &str, len: usize) -> Command<'static> {
    let content_type = Some(ContentType::new(b"text/plain").unwrap());
    Command::Set(Set { content_type, ..Set::new(key(name), vec![b'-'; len]) })
}

/// Returns a string of few distinct bytes, so that prefixes and suffixes often overlap.
fn random_string(random: &mut StdRng, len_max: usize) -> Vec<u8> {
    (0..random.random_range(0..len_max)).map(|_| random.random_range(0..2)).collect()
}

#[test]
fn a_delta_rebuilds_the_new_string_and_damage_is_an_error() {
    let mut random = StdRng::seed_from_u64(1);
    let mut errors = 0;

    for _ in 0..scaled(10_000) {
        let old = random_string(&mut random, 700);
        let mut new = old.clone();
        for _ in 0..random.random_range(0..3) {
            let start = random.random_range(0..=new.len());
            let end = new.len().min(start + random.random_range(0..4));
            new.splice(start..end, random_string(&mut random, 4));
        }

        let mut edits = delta::between(&old, &new, usize::MAX).unwrap();
        assert_eq!(delta::apply(&old, &edits).unwrap(), new);
        assert_eq!(delta::apply(&new, &delta::inverse(&old, &edits)).unwrap(), old);
        assert_eq!(edits.is_empty(), old == new);
        if edits.is_empty() {
            continue;
        }
        assert_eq!(delta::between(&old, &new, edits.len() - 1), None);

        let damaged_at = random.random_range(0..edits.len());
        edits[damaged_at] = random.random();
        match delta::apply(&old, &edits) {
            Ok(string) => assert!(string.len() <= old.len() + edits.len()),
            Err(_) => errors += 1,
        }
    }
    assert!(errors > 0);
}

#[test]
fn followers_agree_after_random_edits_alone_and_in_transactions() {
    let mut random = StdRng::seed_from_u64(2);
    let mut leader = Client::new(journaled());
    let mut follower = Client::new(journaled());
    let mut deltas = 0;

    for _ in 0..scaled(2_000) {
        let mut writes: Vec<_> = (0..random.random_range(1..5)).map(|_| random_edit(&mut random)).collect();
        let write = if writes.len() == 1 { writes.remove(0) } else { transaction(writes, OnFailure::Abort) };
        leader.execute(&write).unwrap();

        for batch in leader.engine.seal().1 {
            deltas += usize::from(matches!(batch.effects()[..], [Effect::Delta { .. }]));
            follower.engine.apply(&mut follower.worker, batch.revision, &batch.effects()).unwrap();
        }
        assert_eq!(follower.get("s"), leader.get("s"), "{write:?}");
    }
    assert!(deltas > scaled(2_000) as usize / 4, "{deltas}");
}

fn random_edit(random: &mut StdRng) -> Command<'static> {
    let offset = random.random_range(0..1_200);
    match random.random_range(0..20) {
        0 => set("s", 1_000),
        1 => Command::Delete(Delete::new(key("s"))),
        // This value has expired when the next command of its transaction runs.
        2 => Command::Set(Set { ttl: Ttl::At(0), ..Set::new(key("s"), vec![b'+'; 1_000]) }),
        3..6 => expire_at("s", 5_000 + offset as u64),
        6..10 => modify("s", Rule::Append { bytes: random_string(random, 9).into() }),
        10..14 => modify("s", Rule::SetRange { offset, bytes: random_string(random, 9).into() }),
        14..17 => command(&format!("setbit s {} {}", 8 * offset, offset % 2)),
        _ => command(&format!("bitfield s incrby u8 #{offset} 1 incrby u16 {offset} 3")),
    }
}

#[test]
fn a_write_journals_its_change_and_followers_and_watches_get_the_whole_value() {
    let mut leader = Client::new(journaled());
    let mut follower = Client::new(journaled());
    leader.execute(&set("small", 8_000)).unwrap();
    leader.execute(&set("large", 100_000)).unwrap();
    leader.fill("pfadd sparse", 300);
    leader.fill("pfadd dense", 3_000);
    for batch in leader.engine.seal().1 {
        follower.engine.apply(&mut follower.worker, batch.revision, &batch.effects()).unwrap();
    }

    let append = || modify("small", Rule::Append { bytes: "end".into() });
    let writes = [
        ("small", expire_at("small", 5_000)),
        ("large", expire_at("large", 5_000)),
        ("small", append()),
        ("small", modify("small", Rule::SetRange { offset: 7, bytes: "range".into() })),
        ("small", command("bitfield small incrby u8 0 1 incrby u8 60000 1")),
        ("small", transaction(vec![append(), expire_at("small", 6_000)], OnFailure::Abort)),
        ("sparse", command("pfadd sparse new")),
        ("dense", transaction(vec![command("pfadd dense a b c")], OnFailure::Abort)),
    ];
    follower.engine.seal();
    for (name, write) in writes {
        leader.execute(&write).unwrap();
        let batch = leader.engine.seal().1.remove(0);
        assert!(batch.encoded().size().bytes() < 100, "{write:?}");

        let entry = leader.get(name).unwrap();
        follower.engine.apply(&mut follower.worker, batch.revision, &batch.effects()).unwrap();
        assert_eq!(follower.get(name).unwrap(), entry);

        follower.engine.publish_committed(follower.engine.seal().1);
        let mut watch = follower.engine.watch(Some(batch.revision)).unwrap();
        let Poll::Ready(Ok(commits)) = watch.poll_commits(&mut Context::from_waker(Waker::noop()), 1) else { panic!() };
        let Effect::Put { value, content_type, .. } = commits[0].effects().remove(0) else { panic!("{write:?}") };
        assert_eq!((value, content_type), (entry.value, entry.content_type));
    }
    assert!(leader.get("small").unwrap().content_type.is_some());
}

#[test]
fn a_follower_rejects_a_delta_of_another_version() {
    let mut follower = Client::new(Config::default());
    follower.execute(&set("s", 1_000)).unwrap();
    follower.execute(&set("s", 1_000)).unwrap();

    let stale = Effect::Delta { key: key("s"), base: Revision(1), edits: Default::default(), expires_at_ms: None };
    let applied = follower.engine.apply(&mut follower.worker, Revision(3), &[stale]);
    assert_eq!(applied, Err(kvd_engine::NotApplied::Diverged));
}
