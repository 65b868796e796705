//! Tests collections, paged strings and deltas in the engine. `kvd-redis` tests the commands themselves.

mod counts;
mod deltas;
mod in_place;
mod inline;
mod memory;
mod paged;
mod relocation;
mod wakeups;
mod writes;

use std::borrow::Cow;

use kvd_engine::{Config, Engine, Position, Worker};
use kvd_types::*;

fn key(name: &str) -> Key<'static> {
    Key::new(name.as_bytes().to_vec()).unwrap()
}

/// Parses a Redis command on collections, whose words are separated by spaces.
fn command(line: &str) -> Command<'static> {
    let words: Vec<Cow<'static, [u8]>> = line.split(' ').map(|word| word.as_bytes().to_vec().into()).collect();
    let subcommand = words.get(1).and_then(|word| kvd_redis::lookup(&words[0], Some(word)));
    let spec = subcommand.or_else(|| kvd_redis::lookup(&words[0], None)).expect("a known command");
    Command::Operation(spec.operation(spec.function().unwrap(), words, Database::ZERO).unwrap())
}

fn transaction(commands: Vec<Command<'static>>, on_failure: OnFailure) -> Command<'static> {
    Command::Transaction(Transaction { checks: Vec::new(), commands, otherwise: None, on_failure, encoder: None })
}

fn modify(name: &str, rule: Rule) -> Command<'static> {
    Command::Modify(Modify { key: key(name), rule, condition: Condition::Always })
}

fn expire_at(name: &str, time_ms: u64) -> Command<'static> {
    modify(name, Rule::Expire { ttl: Ttl::At(time_ms), only: ExpiryCondition::Always })
}

fn rename(from: &str, to: &str) -> Command<'static> {
    Command::Transfer(Transfer { from: key(from), to: key(to), replace: true, keep: false })
}

/// Returns the scalars of an operation's answer, separated by spaces.
fn text(reply: &Reply) -> String {
    let Reply::Answered { answer, .. } = reply else { panic!("{reply:?}") };
    let scalars = answer.items().filter_map(|item| match item {
        Item::Null | Item::NullArray => Some("nil".to_owned()),
        Item::Status(status) => Some(status.to_owned()),
        Item::Integer(number) => Some(number.to_string()),
        Item::Bytes(bytes) => Some(bytes.escape_ascii().to_string()),
        _ => None,
    });
    scalars.collect::<Vec<_>>().join(" ")
}

struct Client {
    engine: Engine,
    worker: Worker,
}

impl Client {
    fn new(config: Config) -> Client {
        let engine = Engine::open(config);
        Client { worker: engine.worker(), engine }
    }

    fn execute(&mut self, command: &Command<'_>) -> Result<Reply, Error> {
        self.engine.execute(&mut self.worker, command)
    }

    fn run(&mut self, line: &str) -> String {
        text(&self.execute(&command(line)).unwrap())
    }

    fn pipeline(&mut self, commands: &[Command<'_>]) -> Vec<Result<Reply, Error>> {
        let mut results = Vec::new();
        self.engine.execute_batch(&mut self.worker, commands, Position::NONE, |_, result, _| results.push(result));
        results
    }

    fn get(&mut self, name: &str) -> Option<Entry> {
        let Reply::Got { mut entry, .. } = self.execute(&Command::Get { key: key(name) }).unwrap() else { panic!() };
        if let Some(entry) = &mut entry {
            entry.join_pages();
        }
        entry
    }

    /// Adds the members `0..count` with a command such as `rpush list`.
    fn fill(&mut self, start: &str, count: usize) {
        for first in (0..count).step_by(1_000) {
            let members: Vec<_> = (first..count).take(1_000).map(|number| number.to_string()).collect();
            self.run(&format!("{start} {}", members.join(" ")));
        }
    }

    /// Frees everything that can be freed, and returns the sizes.
    fn settled(&mut self) -> kvd_engine::Totals {
        while self.engine.maintain(&mut self.worker) {}
        self.engine.stats().totals
    }

    /// Returns the size of the commits since the last call, in the journal.
    fn journal_bytes(&self) -> usize {
        self.engine.seal().1.iter().map(|batch| batch.encoded().size().bytes()).sum()
    }
}

fn journaled() -> Config {
    Config { journal: true, ..Config::default() }
}
