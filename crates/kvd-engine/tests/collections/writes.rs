//! Tests how writes of collections commit: alone, in pipelines, in transactions and on a follower.

use kvd_engine::{Abort, NotApplied, Scope};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;

const KEYS: [&str; 3] = ["a", "b", "c"];

fn random_command(random: &mut StdRng) -> Command<'static> {
    let [name, other] =
        [0; 2].map(|_| KEYS[random.random_range(0..KEYS.len()).min(random.random_range(0..KEYS.len()))]);
    let member = random.random_range(0..4);
    let time_ms = random.random_range(1..2_000);

    match random.random_range(0..16) {
        0..3 => command(&format!("rpush {name} {member}")),
        3..6 => command(&format!("lpop {name}")),
        6 => command(&format!("lmove {name} {other} left right")),
        7 => command(&format!("lrange {name} 0 -1")),
        8 => command(&format!("hset {name} {member} {time_ms}")),
        9 => command(&format!("hpexpireat {name} {time_ms} fields 1 {member}")),
        10 => command(&format!("hdel {name} {member}")),
        11 => command(&format!("lset {name} {member} changed")),
        12 => expire_at(name, time_ms),
        13 => rename(name, other),
        14 => Command::Set(Set::new(key(name), "string")),
        _ => Command::Delete(Delete::new(key(name))),
    }
}

/// Returns the part of a result that a Redis client sees. Revisions differ between the ways of running a command.
fn visible(result: &Result<Reply, Error>) -> Result<Option<String>, Error> {
    result.as_ref().map(|reply| matches!(reply, Reply::Answered { .. }).then(|| text(reply))).map_err(Error::clone)
}

fn contents(client: &mut Client) -> [Option<Entry>; 3] {
    KEYS.map(|name| client.get(name).map(|entry| Entry { revision: Revision(0), ..entry }))
}

#[test]
fn every_way_of_running_commands_agrees_and_replicates() {
    for seed in 0..20 {
        let mut random = StdRng::seed_from_u64(seed);
        let mut leaders = [0; 4].map(|_| Client::new(journaled()));
        let mut followers = [0; 4].map(|_| Client::new(Config::default()));

        for time_ms in (0..2_000).step_by(20) {
            let commands: Vec<_> = (0..random.random_range(1..8)).map(|_| random_command(&mut random)).collect();
            for client in leaders.iter().chain(&followers) {
                client.engine.tick(time_ms);
            }

            let [alone, pipelined, multi, script] = &mut leaders;
            let expected: Vec<_> = commands.iter().map(|command| visible(&alone.execute(command))).collect();
            let Ok(Reply::Transaction { replies, .. }) =
                multi.execute(&transaction(commands.clone(), OnFailure::Continue))
            else {
                panic!("the transaction failed")
            };

            let mut attempt = script.engine.attempt();
            attempt.begin(Scope::Brief).unwrap();
            let scripted: Vec<_> =
                commands.iter().map(|command| attempt.execute(&script.engine, command).unwrap()).collect();
            attempt.commit().unwrap();

            for results in [pipelined.pipeline(&commands), replies, scripted] {
                assert_eq!(results.iter().map(visible).collect::<Vec<_>>(), expected, "seed {seed}: {commands:?}");
            }

            for leader in &mut leaders {
                leader.engine.sweep(&mut leader.worker, usize::MAX);
            }
            let expected = contents(&mut leaders[0]);
            for (leader, follower) in leaders.iter_mut().zip(&mut followers) {
                for batch in leader.engine.seal().1 {
                    follower.engine.apply(&mut follower.worker, batch.revision, &batch.effects()).unwrap();
                }
                assert_eq!([contents(leader), contents(follower)], [expected.clone(), expected.clone()], "seed {seed}");
                assert_eq!(leader.engine.stats().totals.value_bytes, follower.engine.stats().totals.value_bytes);
            }
        }
    }
}

#[test]
fn pipelined_writes_of_one_key_share_a_commit_unless_history_is_on() {
    for (history, revision) in [(0, 1), (4, 3)] {
        let mut client = Client::new(Config { history, ..Config::default() });
        let results = client.pipeline(&["rpush q a", "rpush q b", "lpop q"].map(command));
        assert_eq!(results.iter().map(|result| text(result.as_ref().unwrap())).collect::<Vec<_>>(), ["1", "2", "a"]);
        assert_eq!(client.engine.revision(), Revision(revision));
    }
}

#[test]
fn a_pipelined_removal_of_the_last_member_commits_alone() {
    let mut client = Client::new(journaled());
    client.pipeline(&["rpush q a", "rpush q b", "lpop q", "lpop q", "rpush q c"].map(command));
    let effects: Vec<_> = client.engine.seal().1.iter().flat_map(|batch| batch.effects()).collect();
    assert!(
        matches!(effects[..], [Effect::Patch { .. }, Effect::Delete { .. }, Effect::Patch { base: None, .. }]),
        "{effects:?}"
    );
}

#[test]
fn a_write_journals_its_member_and_not_its_collection() {
    let mut client = Client::new(journaled());
    client.fill("sadd big", 50_000);
    client.journal_bytes();

    for command in [command("sadd big new"), expire_at("big", 1_000), command("spop big")] {
        client.execute(&command).unwrap();
        assert!((1..100).contains(&client.journal_bytes()), "{command:?}");
    }
}

#[test]
fn a_failed_transaction_or_script_keeps_no_edit() {
    let mut client = Client::new(Config::default());
    client.run("rpush q a");

    let failed = client.execute(&transaction(["rpush q b", "hget q f"].map(command).to_vec(), OnFailure::Abort));
    assert_eq!(failed, Err(Error::OperationFailed { index: 1, error: Box::new(Error::WrongType) }));

    let mut script = client.engine.attempt();
    script.begin(Scope::Brief).unwrap();
    script.execute(&client.engine, &command("rpush q c")).unwrap().unwrap();
    script.savepoint();
    script.execute(&client.engine, &command("rpush q d")).unwrap().unwrap();
    script.rollback_to_savepoint();
    script.commit().unwrap();
    assert_eq!(client.run("lrange q 0 -1"), "a c");
}

#[test]
fn a_script_conflicts_with_a_concurrent_edit() {
    let mut client = Client::new(Config::default());
    client.run("rpush q a");
    let mut script = client.engine.attempt();
    script.begin(Scope::Brief).unwrap();
    script.execute(&client.engine, &command("lpop q")).unwrap().unwrap();

    client.run("rpush q b");
    assert_eq!(script.commit(), Err(Abort::Conflict(Some(key("q")))));
}

#[test]
fn long_commands_leave_the_request_thread() {
    let mut client = Client::new(Config::default());
    client.fill("rpush q", 9_999);
    client.fill("rpush long", 100_000);

    for long in [command("lrem long 0 99999"), command("sort q by weight:* limit 0 1"), rename("q", "r")] {
        let results = client.pipeline(&[command("llen q"), long.clone(), command("llen q")]);
        assert!(
            matches!(results[..], [Ok(_), Err(Error::Deferred(Deferral::Work | Deferral::UndeclaredKey))]),
            "{long:?}: {results:?}"
        );
        client.execute(&long).unwrap();
    }
    assert_eq!((client.run("llen q"), client.run("llen r")), ("0".into(), "9999".into()));
}

#[test]
fn history_keeps_and_restores_versions() {
    let mut client = Client::new(Config { history: 4, ..Config::default() });
    client.run("hset h f 1");
    client.run("hset h f 2 g 3");
    client.execute(&Command::Set(Set::new(key("h"), "string"))).unwrap();

    client
        .execute(&Command::Rollback(Rollback { key: key("h"), to: Revision(1), condition: Condition::Always }))
        .unwrap();
    assert_eq!(client.run("hgetall h"), "f 1");
}

#[test]
fn the_sweep_removes_expired_fields_and_then_the_key() {
    let mut client = Client::new(Config::default());
    client.run("hset h early 1 late 2");
    client.run("hpexpireat h 100 fields 1 early");
    client.run("hpexpireat h 200 fields 1 late");

    for (time_ms, fields) in [(99, Some(2)), (100, Some(1)), (200, None)] {
        client.engine.tick(time_ms);
        client.engine.sweep(&mut client.worker, usize::MAX);
        assert_eq!(client.get("h").map(|entry| entry.collection.unwrap().len()), fields, "at {time_ms}");
    }
}

#[test]
fn a_follower_rejects_a_patch_of_another_version() {
    let mut leader = Client::new(journaled());
    let mut follower = Client::new(Config::default());
    for line in ["rpush q a", "rpush q b", "rpush q c"] {
        leader.run(line);
    }

    let batches = leader.engine.seal().1;
    follower.engine.apply(&mut follower.worker, Revision(1), &batches[0].effects()).unwrap();
    assert_eq!(
        follower.engine.apply(&mut follower.worker, Revision(2), &batches[2].effects()),
        Err(NotApplied::Diverged)
    );
}

#[test]
fn pipelines_on_a_large_collection_prefetch_without_changing_the_results() {
    let mut client = Client::new(Config::default());
    client.fill("sadd large", 150_000);
    client.run("sadd small 1");

    let lines =
        ["sismember large 7", "srem large 7", "sismember small 1", "sismember large 7", "scard large", "sadd large x"];
    let replies = client.pipeline(&lines.map(command));
    assert_eq!(Vec::from_iter(replies.iter().flatten().map(text)), ["1", "1", "1", "0", "149999", "1"]);
}

#[test]
fn a_few_keys_get_a_full_segment_that_still_grows_and_shrinks() {
    let mut client = Client::new(Config { spreads_few_keys: true, ..Config::default() });
    let empty = client.settled().index_bytes;

    for number in 0..2 {
        client.run(&format!("sadd s{number} m"));
    }
    let spread = client.settled().index_bytes;
    assert_eq!(spread - empty, 62 * 64);

    for number in 2..2_000 {
        assert_eq!(client.run(&format!("sadd s{number} m")), "1");
    }
    assert!(client.settled().index_bytes > 4 * spread);

    for number in 2..2_000 {
        assert_eq!(client.run(&format!("spop s{number}")), "m");
    }
    assert_eq!(client.settled().index_bytes, spread);
}

#[test]
fn a_pipeline_counts_only_the_operations_that_change_a_collection() {
    let mut client = Client::new(Config::default());

    let replies = client.pipeline(&["sadd k 1", "sadd k 1", "srem k 3", "sadd k 2", "sadd k 2"].map(command));

    let changed = replies.iter().map(|reply| matches!(reply, Ok(Reply::Answered { changed: true, .. })));
    assert_eq!(Vec::from_iter(changed), [true, false, false, true, false]);
    assert_eq!(client.engine.stats().operations.sets, 2);
}
