//! Tests that a pipeline, whose writes are committed together, behaves exactly like the same commands executed one by one.

use std::borrow::Cow;
use std::sync::Arc;

use kvd_engine::{Config, Engine, Position, Visibility};
use kvd_journal::{Commit, Options, Policy};
use kvd_testkit::disk::SimDisk;
use kvd_types::*;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

/// The ways in which a store publishes and queues its commits.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Mode {
    Journal,
    FsyncAlways,
    History,
    /// The caller takes the commits as batches, and makes them visible, as on a cluster member.
    Batches,
}

fn open(disk: &SimDisk, mode: Mode, memory_bytes_max: u64) -> Engine {
    let limits = Limits { value_bytes_max: 20_000, ..Limits::DEFAULT };
    let history = if mode == Mode::History { 2 } else { 0 };
    let config = Config { segment_buckets_max: 2, memory_bytes_max, limits, history, ..Config::default() };
    if mode == Mode::Batches {
        return Engine::open(Config { visibility: Visibility::WhenDurable, journal: true, ..config });
    }

    let policy = if mode == Mode::FsyncAlways { Policy::Always } else { Policy::Interval(1_000) };
    let options = Options { epoch: Epoch(1), entropy: 2, segment_bytes: 1 << 20, policy };
    Engine::recover(config, Arc::new(disk.clone()), options, 0, 1, &|_| {}).unwrap().0
}

fn command(random: &mut SmallRng) -> Command<'static> {
    let database = Database::new(u8::from(random.random_ratio(1, 10))).unwrap();
    let key = Key::new(random.random_range(0..60).to_string().into_bytes()).unwrap().in_database(database);
    let conditions = [Condition::Absent, Condition::Exists];
    let condition = conditions.get(random.random_range(0..12)).cloned().unwrap_or(Condition::Always);

    match random.random_range(0..20) {
        0 => Command::Get { key },
        1..4 => Command::Delete(Delete { condition, ..Delete::new(key) }),
        4..10 => {
            let by = [0, 1, -7, i64::MAX][random.random_range(0..4)];
            Command::Modify(Modify { key, rule: Rule::Increment { by }, condition })
        }
        _ => {
            let len = [0, 1, 2, 2, 3, 300, 3_000, 9_000, 17_000, 21_000][random.random_range(0..10)];
            let ttl = [Ttl::Default, Ttl::Keep, Ttl::Ms(30), Ttl::At(500)][random.random_range(0..4)];
            let content_type = random.random_ratio(1, 5).then(|| ContentType::new(b"text/plain").unwrap());
            Command::Set(Set { ttl, condition, content_type, ..Set::new(key, vec![b'7'; len]) })
        }
    }
}

/// Returns a write of a collection or of a part of a string. Many of them change nothing, some have the wrong type, and some
/// make a random choice.
fn edit(random: &mut SmallRng) -> Command<'static> {
    let number = random.random_range(0..6);
    let member = random.random_range(0..4);
    let string = Key::new(format!("string{number}").into_bytes()).unwrap();
    let modify = |rule| Command::Modify(Modify { key: string.clone(), rule, condition: Condition::Always });

    let line = match random.random_range(0..20) {
        0 => return modify(Rule::Append { bytes: vec![b'7'; [1, 300, 9_000][member % 3]].into() }),
        1 => return modify(Rule::SetRange { offset: member * 100, bytes: vec![b'0' + member as u8].into() }),
        2 => return modify(Rule::Expire { ttl: Ttl::Ms(100 + member as u64), only: ExpiryCondition::Always }),
        3 => format!("setbit string{number} {} 1", member * 1_000),
        4 => format!("pfadd sketch{number} {}", random.random_range(0..1_000)),
        5 | 6 => format!("hset hash{number} {member} {}", random.random_range(0..2)),
        7 => format!("hdel hash{number} {member}"),
        8 => format!("hpexpire hash{number} 50 fields 1 {member}"),
        9 => format!("sadd {number} {member}"),
        10 => format!("zincrby scores{number} 1 {member}"),
        11 => format!("rpush list{number}{}", " element".repeat([1, 300][member / 3])),
        12 => format!("lpop list{number} {}", [1, 1_000][member / 3]),
        13 => format!("xadd stream{number} * field value"),
        14 | 15 => format!("sadd set{number} a b {}", "m".repeat([1, 1_500, 7_000, 20_000][member])),
        16 | 17 => format!("spop set{number}"),
        _ => return command(random),
    };
    let words: Vec<Cow<'static, [u8]>> = line.split(' ').map(|word| word.as_bytes().to_vec().into()).collect();
    let spec = kvd_redis::lookup(&words[0], None).unwrap();
    Command::Operation(spec.operation(spec.function().unwrap(), words, Database::ZERO).unwrap())
}

fn journal(engine: &Engine, disk: &SimDisk) -> Vec<Commit> {
    engine.flush(0).unwrap();
    let mut commits = Vec::new();
    let mut collect = |commit| {
        commits.push(commit);
        Ok(())
    };
    kvd_journal::between(disk, Revision(0), engine.revision(), &mut collect).unwrap();
    commits
}

/// Takes the queued commits, and makes them visible.
fn take_batches(engine: &Engine) -> Vec<(Revision, Vec<Effect<'static>>)> {
    let (sealed, batches) = engine.seal();
    engine.make_visible(sealed);
    batches.iter().map(|batch| (batch.revision, batch.effects())).collect()
}

#[test]
fn pipeline_equals_single_commands() {
    compare_with_single_commands(command);
}

#[test]
fn pipeline_of_edits_equals_single_commands() {
    compare_with_single_commands(edit);
}

fn compare_with_single_commands(command: fn(&mut SmallRng) -> Command<'static>) {
    let modes = [Mode::Journal, Mode::Journal, Mode::Journal, Mode::FsyncAlways, Mode::History, Mode::Batches];
    for (seed, mode) in (0..).zip(modes) {
        let mut random = SmallRng::seed_from_u64(seed);
        let disks = [SimDisk::new(), SimDisk::new()];
        let [piped, single] = disks.each_ref().map(|disk| open(disk, mode, u64::MAX));
        let mut piped_worker = piped.worker();
        let mut single_worker = single.worker();

        for now_ms in (0..1_000).step_by(10) {
            piped.tick(now_ms);
            single.tick(now_ms);
            // An open view makes commits keep old versions.
            let _view = random.random_ratio(1, 10).then(|| piped.view().unwrap());
            let mut commands: Vec<_> = (0..random.random_range(1..40)).map(|_| command(&mut random)).collect();
            // Only a get in a pipeline sees the client's writes before they are visible.
            if matches!(mode, Mode::FsyncAlways | Mode::Batches) {
                commands.retain(|command| !matches!(command, Command::Get { .. }));
            }
            // Consecutive operations on one key would share a commit.
            commands.dedup_by(|next, first| {
                matches!(next, Command::Operation(_)) && next.single_key() == first.single_key()
            });

            let mut next = 0;
            piped.execute_batch(&mut piped_worker, &commands, Position::NONE, |at, result, position| {
                assert_eq!(at, next);
                next += 1;
                assert!(
                    result == single.execute(&mut single_worker, &commands[at]),
                    "seed {seed} at {now_ms} ms, command {at}"
                );
                assert_eq!(position, single_worker.position());
            });
            assert_eq!(next, commands.len());

            match mode {
                Mode::Batches => assert!(take_batches(&piped) == take_batches(&single), "seed {seed} at {now_ms} ms"),
                Mode::FsyncAlways => _ = [&piped, &single].map(|engine| engine.flush(0).unwrap()),
                Mode::Journal | Mode::History => {}
            }
        }

        assert!(mode == Mode::Batches || journal(&piped, &disks[0]) == journal(&single, &disks[1]), "seed {seed}");
        while piped.maintain(&mut piped_worker) | single.maintain(&mut single_worker) {}
        let [piped, single] = [piped, single].map(|engine| engine.stats());
        assert_eq!((piped.operations, piped.databases), (single.operations, single.databases));
        assert_eq!((piped.totals.record_bytes, piped.totals.queue_bytes), (single.totals.record_bytes, 0));
        assert!(mode == Mode::History || piped.totals.history_bytes == single.totals.history_bytes, "seed {seed}");
    }
}

#[test]
fn pipeline_stops_at_the_memory_limit_and_on_a_full_disk() {
    for (memory_bytes_max, disk_bytes) in [(256 << 10, u64::MAX), (u64::MAX, 512 << 10)] {
        let disk = SimDisk::new();
        disk.set_capacity(disk_bytes);
        let engine = open(&disk, Mode::Journal, memory_bytes_max);
        let set = |number: u32| Command::Set(Set::new(Key::new(number.to_le_bytes().to_vec()).unwrap(), vec![0; 200]));
        let commands: Vec<_> = (0..4_000).map(set).collect();

        let mut stored = 0;
        engine.execute_batch(&mut engine.worker(), &commands, Position::NONE, |_, result, _| match result {
            Ok(_) => stored += 1,
            Err(error) => assert!(matches!(error, Error::MemoryFull { .. } | Error::DiskFull { .. }), "{error}"),
        });

        let totals = engine.stats().totals;
        assert!((300..2_500).contains(&stored) && totals.value_bytes <= memory_bytes_max, "{stored} keys, {totals:?}");
        assert_eq!((totals.keys, journal(&engine, &disk).len() as u64), (stored, stored));
    }
}

#[test]
fn read_only_store_rejects_only_the_writes_that_would_change_something() {
    let engine = Engine::open(Config::default());
    let mut worker = engine.worker();
    let key = |number: u8| Key::new(vec![number]).unwrap();
    let set = |number| Command::Set(Set::new(key(number), "1"));
    let add_zero =
        Command::Modify(Modify { key: key(0), rule: Rule::Increment { by: 0 }, condition: Condition::Always });
    engine.execute(&mut worker, &set(0)).unwrap();
    engine.set_read_only(Some(ReadOnly::new(None, None).unwrap()));

    let mut accepted = Vec::new();
    let commands = [add_zero.clone(), set(1), set(2), add_zero, set(3)];
    engine.execute_batch(&mut worker, &commands, Position::NONE, |_, result, _| accepted.push(result.is_ok()));

    assert_eq!(accepted, [true, false, false, true, false]);
    assert_eq!(engine.revision(), Revision(1));
}

/// A check that always holds makes the engine evaluate the commands as a general transaction.
#[test]
fn a_get_and_a_write_of_one_key_equal_a_general_transaction() {
    let mut random = SmallRng::seed_from_u64(1);
    let disks = [SimDisk::new(), SimDisk::new()];
    let [direct, general] = disks.each_ref().map(|disk| open(disk, Mode::Journal, u64::MAX));
    let mut direct_worker = direct.worker();
    let mut general_worker = general.worker();

    for now_ms in 0..3_000 {
        direct.tick(now_ms / 10);
        general.tick(now_ms / 10);
        let write = edit(&mut random);
        let key = write.single_key().unwrap().clone().into_owned();
        let commands = vec![Command::Get { key: key.clone() }, write];
        let unchecked = Transaction {
            checks: Vec::new(),
            commands,
            otherwise: None,
            on_failure: OnFailure::Continue,
            encoder: None,
        };
        let checked = Transaction { checks: vec![Check { key, condition: Condition::Always }], ..unchecked.clone() };

        let expected = general.execute(&mut general_worker, &Command::Transaction(checked));
        let commands = [Command::Transaction(unchecked)];
        let mut result = None;
        if random.random() {
            direct.execute_batch(&mut direct_worker, &commands, Position::NONE, |_, piped, _| result = Some(piped));
        } else {
            result = Some(direct.execute(&mut direct_worker, &commands[0]));
        }
        assert!(result == Some(expected), "command {now_ms}");
    }

    assert_eq!(direct.stats().operations, general.stats().operations);
    assert!(journal(&direct, &disks[0]) == journal(&general, &disks[1]));
}
