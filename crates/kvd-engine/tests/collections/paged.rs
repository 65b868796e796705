//! Tests partial writes of large strings.

use std::task::{Context, Poll, Waker};

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;

fn append(bytes: &'static str) -> Command<'static> {
    modify("s", Rule::Append { bytes: bytes.into() })
}

#[test]
fn partial_writes_match_a_plain_string_and_journal_only_their_bytes() {
    let mut random = StdRng::seed_from_u64(1);
    let mut leader = Client::new(journaled());
    let mut follower = Client::new(Config::default());
    let mut model = vec![b'-'; 100_000];
    leader.execute(&Command::Set(Set::new(key("s"), model.clone()))).unwrap();

    for round in 0..300 {
        for batch in leader.engine.seal().1 {
            assert!(round == 0 || batch.encoded().size().bytes() < 200);
            follower.engine.apply(&mut follower.worker, batch.revision, &batch.effects()).unwrap();
        }
        assert_eq!([&mut leader, &mut follower].map(|client| client.get("s").unwrap().value), [&model[..]; 2]);

        let offset = random.random_range(0..model.len() + 5_000);
        let commands = vec![modify("s", Rule::SetRange { offset, bytes: "range".into() }), append("end")];
        model.resize(model.len().max(offset + 5), 0);
        model[offset..offset + 5].copy_from_slice(b"range");
        model.extend_from_slice(b"end");

        if round % 2 == 0 {
            for command in &commands {
                leader.execute(command).unwrap();
            }
        } else {
            leader.execute(&transaction(commands, OnFailure::Abort)).unwrap();
        }
    }

    assert_eq!(leader.settled().value_bytes, model.len() as u64);
    assert_eq!(leader.execute(&command("llen s")), Err(Error::WrongType));

    let if_equal = Set { condition: Condition::Value(model.clone().into()), ..Set::new(key("s"), "short") };
    leader
        .execute(&transaction(vec![rename("s", "t"), rename("t", "s"), Command::Set(if_equal)], OnFailure::Abort))
        .unwrap();
}

#[test]
fn gets_in_a_transaction_count_against_the_size_of_its_answer() {
    let mut client =
        Client::new(Config { limits: Limits { batch_bytes_max: 250_000, ..Limits::DEFAULT }, ..Config::default() });
    client.execute(&Command::Set(Set::new(key("s"), vec![0; 100_000]))).unwrap();
    client.execute(&append("x")).unwrap();

    let gets = |count| transaction(vec![Command::Get { key: key("s") }; count], OnFailure::Abort);
    client.execute(&gets(2)).unwrap();
    assert!(matches!(client.execute(&gets(3)), Err(Error::LimitExceeded(_))));
}

#[test]
fn strings_stay_plain_with_a_content_type() {
    let content_type = Some(ContentType::new(b"text/plain").unwrap());
    let mut client = Client::new(journaled());
    client
        .execute(&Command::Set(Set { content_type: content_type.clone(), ..Set::new(key("s"), vec![0; 100_000]) }))
        .unwrap();
    client.execute(&append("x")).unwrap();

    assert!(client.engine.seal().1.iter().all(|batch| matches!(batch.effects()[..], [Effect::Put { .. }])));
    assert_eq!(client.get("s").unwrap().content_type, content_type);
}

#[test]
fn a_watch_gets_whole_values_until_their_versions_are_dropped() {
    let mut client = Client::new(Config { watch_bytes: 50_000, ..Config::default() });
    client.execute(&Command::Set(Set::new(key("s"), vec![0; 100_000]))).unwrap();
    let mut watch = client.engine.watch(None).unwrap();
    for _ in 0..3 {
        client.execute(&append("x")).unwrap();
    }
    client.engine.flush(0).unwrap();

    let Poll::Ready(Ok(commits)) = watch.poll_commits(&mut Context::from_waker(Waker::noop()), 10) else { panic!() };
    let lengths = || -> Vec<_> {
        let whole = commits.iter().map(|commit| watch.whole_string(&commit.effects()[0], commit.revision()));
        whole.map(|effect| if let Effect::Put { value, .. } = effect? { Some(value.len()) } else { panic!() }).collect()
    };
    assert_eq!(lengths(), [Some(100_001), Some(100_002), Some(100_003)]);

    client.engine.age(60_000);
    assert_eq!(client.settled().history_bytes, 0);
    assert_eq!(lengths(), [None, None, Some(100_003)]);
}

#[test]
fn versions_that_are_kept_for_watches_are_bounded_in_bytes() {
    let mut client = Client::new(Config { watch_bytes: 4 << 20, ..Config::default() });
    client.execute(&Command::Set(Set::new(key("s"), vec![0; 1 << 20]))).unwrap();
    for byte in 1..100 {
        client.execute(&modify("s", Rule::SetRange { offset: 0, bytes: vec![byte; 1 << 20].into() })).unwrap();
    }

    let memory_bytes = client.settled().memory_bytes();
    assert!(memory_bytes < 12 << 20, "{memory_bytes}");
}
