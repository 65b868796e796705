//! The operations that the benchmark measures, their targets, and the checks of their replies.

use std::net::SocketAddr;

use anyhow::{anyhow, bail, ensure};
use clap::ValueEnum;
use kvd_client::blocking;
use serde::Serialize;

use crate::figures::VALUE_BYTES;
use crate::group::Group;
use crate::load;
use crate::systems::resp::{Reply, Script};
use crate::systems::{Client, Failure, Resp};

/// The channel of [`Operation::PartitionedPublish`], which must have one subscriber.
pub(super) const CHANNEL: &str = "news";

/// The number of transactions or messages in a pipeline.
const PIPELINED: i64 = 5;

/// A TTL that outlasts the benchmark.
const TTL_S: &str = "86400";

const INCREMENT: Script =
    Script { text: "return redis.call('INCR', KEYS[1])", sha1: "61636018f4e6b5817b89791bbed242f93fa089e3" };

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Operation {
    Write,
    RestWrite,
    FirstWrite,
    Read,
    RestRead,
    GetExpire,
    Multi,
    Watch,
    Script,
    HotIncr,
    PartitionedTransactions,
    PartitionedWrite,
    PartitionedRead,
    PartitionedPublish,
}

impl Operation {
    pub(super) fn title(self) -> &'static str {
        match self {
            Operation::Write => "A write",
            Operation::RestWrite => "A write over REST",
            Operation::FirstWrite => "A write on a new connection",
            Operation::Read => "A read",
            Operation::RestRead => "A read over REST",
            Operation::GetExpire => "GET and EXPIRE in one pipeline",
            Operation::Multi => "MULTI, two commands and EXEC, each awaited",
            Operation::Watch => "WATCH, GET, a pipelined transaction, UNWATCH",
            Operation::Script => "A script that writes",
            Operation::HotIncr => "INCR of one key that all clients share",
            Operation::PartitionedTransactions => "With partitions, five transactions on one key in a pipeline",
            Operation::PartitionedWrite => "With partitions, a write",
            Operation::PartitionedRead => "With partitions, a read",
            Operation::PartitionedPublish => "With partitions, five PUBLISH in a pipeline",
        }
    }

    /// Returns the most round trips that the operation may take at the leader and at a follower.
    pub(super) fn targets(self) -> Option<[f64; 2]> {
        match self {
            Operation::Write | Operation::RestWrite | Operation::GetExpire => Some([1.25, 2.35]),
            Operation::FirstWrite => Some([1.3, 2.4]),
            Operation::Read | Operation::RestRead => Some([1.2, 1.2]),
            Operation::Multi => Some([1.3, 5.6]),
            Operation::Watch => Some([2.5, 5.8]),
            Operation::PartitionedTransactions => Some([3.5, 3.5]),
            _ => None,
        }
    }

    pub(super) fn needs_partitions(self) -> bool {
        matches!(
            self,
            Operation::PartitionedTransactions
                | Operation::PartitionedWrite
                | Operation::PartitionedRead
                | Operation::PartitionedPublish
        )
    }

    pub(super) fn is_in_etcd(self) -> bool {
        matches!(self, Operation::Write | Operation::Read)
    }
}

/// One client's connection and keys. It connects on first use, and only with the protocol that its operation needs.
pub(super) struct Session {
    operation: Operation,
    plain: Box<dyn Client>,
    resp_address: SocketAddr,
    resp: Resp,
    rest: Option<blocking::Client>,
    /// A key that was set before the benchmark, and whose value never changes.
    loaded_key: String,
    /// A new key in the same partition, which only this client writes.
    own_key: String,
    /// The number of operations that have started.
    turn: i64,
    /// The last value that INCR has returned for the shared key.
    hot_count: i64,
}

impl Session {
    pub(super) fn new(operation: Operation, group: &Group, member: usize, key_number: u64) -> Session {
        let loaded_key = load::key(key_number);
        let is_rest = matches!(operation, Operation::RestWrite | Operation::RestRead);
        let resp_address = group.system.client_address(group.name(member));
        Session {
            operation,
            plain: group.system.client(group.name(member)),
            resp_address,
            resp: Resp::new(resp_address),
            rest: is_rest.then(|| group.client(member)),
            own_key: format!("{{{loaded_key}}}{:x}", rand::random::<u64>()),
            loaded_key,
            turn: 0,
            hot_count: 0,
        }
    }

    /// Performs the operation once. Fails unless every reply is the expected one.
    pub(super) fn perform(&mut self) -> anyhow::Result<()> {
        self.turn += 1;
        match self.operation {
            Operation::Write | Operation::PartitionedWrite => {
                self.plain.set(&[(self.own_key.clone(), value(self.turn))]).remove(0).map_err(failed)
            }
            Operation::Read | Operation::PartitionedRead => {
                let found = self.plain.get(&self.loaded_key).map_err(failed)?;
                expect(found, Some(loaded_value()))
            }
            Operation::FirstWrite => {
                let command = vec!["SET", &self.own_key, "value"];
                exchange(&mut Resp::new(self.resp_address), &[command], &[Reply::Done])
            }
            Operation::RestWrite => expect(self.rest().set(&self.own_key, value(self.turn))?.created, self.turn == 1),
            Operation::RestRead => {
                let found = self.rest().get(&self.loaded_key)?;
                expect(found.map(|value| value.bytes), Some(loaded_value().into()))
            }
            Operation::GetExpire => {
                let commands = [vec!["GET", &self.loaded_key], vec!["EXPIRE", &self.loaded_key, TTL_S]];
                exchange(&mut self.resp, &commands, &[Reply::Value(Some(loaded_value())), Reply::Number(1)])
            }
            Operation::Multi => {
                for (command, reply) in counting_transaction(&self.own_key, self.turn) {
                    exchange(&mut self.resp, &[command], &[reply])?;
                }
                Ok(())
            }
            Operation::Watch => self.update_optimistically(),
            Operation::Script => expect(self.resp.eval(&INCREMENT, &[&self.own_key], &[]).map_err(failed)?, self.turn),
            Operation::HotIncr => self.increment_hot_key(),
            Operation::PartitionedTransactions => {
                let counts = (1..=PIPELINED).map(|count| (self.turn - 1) * PIPELINED + count);
                let (commands, replies): (Vec<_>, Vec<_>) =
                    counts.flat_map(|count| counting_transaction(&self.own_key, count)).unzip();
                exchange(&mut self.resp, &commands, &replies)
            }
            Operation::PartitionedPublish => {
                let commands = vec![vec!["PUBLISH", CHANNEL, "message"]; PIPELINED as usize];
                exchange(&mut self.resp, &commands, &vec![Reply::Number(1); PIPELINED as usize])
            }
        }
    }

    fn rest(&self) -> &blocking::Client {
        self.rest.as_ref().expect("a REST operation has a REST client")
    }

    /// Sends the commands with which go-redis performs an optimistic transaction.
    fn update_optimistically(&mut self) -> anyhow::Result<()> {
        let Session { resp, own_key, turn, .. } = self;
        let old_value = (*turn > 1).then(|| value(*turn - 1));
        let new_value = value(*turn);

        exchange(resp, &[vec!["WATCH", own_key]], &[Reply::Done])?;
        exchange(resp, &[vec!["GET", own_key]], &[Reply::Value(old_value)])?;
        let transaction = [vec!["MULTI"], vec!["SET", own_key, &new_value], vec!["EXEC"]];
        exchange(resp, &transaction, &[Reply::Done, Reply::Done, Reply::List(vec![Reply::Done])])?;
        exchange(resp, &[vec!["UNWATCH"]], &[Reply::Done])
    }

    fn increment_hot_key(&mut self) -> anyhow::Result<()> {
        match self.resp.command(vec!["INCR", "hot"]).map_err(failed)? {
            Reply::Number(count) if count > self.hot_count => self.hot_count = count,
            reply => bail!("expected a number above {}, found {reply:?}", self.hot_count),
        }
        Ok(())
    }
}

/// Returns the commands of a transaction that increments a key to `count`, each with its expected reply.
fn counting_transaction(key: &str, count: i64) -> [(Vec<&str>, Reply); 4] {
    [
        (vec!["MULTI"], Reply::Done),
        (vec!["INCR", key], Reply::Done),
        (vec!["EXPIRE", key, TTL_S], Reply::Done),
        (vec!["EXEC"], Reply::List(vec![Reply::Number(count), Reply::Number(1)])),
    ]
}

/// Sends the commands in one pipeline, and checks their replies.
fn exchange(resp: &mut Resp, commands: &[Vec<&str>], expected: &[Reply]) -> anyhow::Result<()> {
    let replies = resp.ask(commands).into_iter().collect::<Result<Vec<_>, _>>().map_err(failed)?;
    expect(&replies[..], expected)
}

fn expect<T: PartialEq + std::fmt::Debug>(found: T, expected: T) -> anyhow::Result<()> {
    ensure!(found == expected, "expected {expected:?}, found {found:?}");
    Ok(())
}

pub(super) fn failed(failure: Failure) -> anyhow::Error {
    anyhow!("a request failed: {failure:?}")
}

/// Returns the value that a client writes in one turn, which differs from the previous value.
fn value(turn: i64) -> String {
    format!("{turn:0VALUE_BYTES$}")
}

/// Returns the value that [`load::fill`] sets.
fn loaded_value() -> String {
    "v".repeat(VALUE_BYTES)
}
