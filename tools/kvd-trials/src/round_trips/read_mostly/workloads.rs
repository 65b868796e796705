//! The workloads, their keys and targets, and the checks of their replies.

use std::sync::LazyLock;

use anyhow::{bail, ensure};
use clap::ValueEnum;
use serde::Serialize;

use crate::figures::VALUE_BYTES;
use crate::group::Group;
use crate::load::{self, MANY, REQUESTS_PER_WRITE};
use crate::round_trips::operations::failed;
use crate::systems::resp::Reply;
use crate::systems::{Client, ReadMode, Resp};

/// The number of keys of each workload.
pub(super) const KEYS: u64 = 10_000;

const TTL_S: i64 = 30 * 60;

/// The fields of every hash. Together, their values are as long as a string's value.
const FIELDS: [&str; 10] = ["f0", "f1", "f2", "f3", "f4", "f5", "f6", "f7", "f8", "f9"];
const FIELD_BYTES: usize = VALUE_BYTES / FIELDS.len();

/// The number of keys that one pipeline loads.
const LOADED_TOGETHER: usize = 500;

/// The Zipf exponent of YCSB and of most cache benchmarks.
const ZIPF_EXPONENT: f64 = 0.99;

/// For each key, the sum of the Zipf weights up to that key.
static ZIPF_SUMS: LazyLock<Vec<f64>> = LazyLock::new(|| {
    let add = |sum: &mut f64, rank: u64| {
        *sum += (rank as f64).powf(-ZIPF_EXPONENT);
        Some(*sum)
    };
    (1..=KEYS).scan(0.0, add).collect()
});

/// A mix of reads with 5% writes of the same keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Workload {
    Get,
    Rest,
    Expiring,
    Zipf,
    Mget,
    Hgetall,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Request {
    Read,
    Write,
}

impl Workload {
    pub(super) fn title(self, request: Request) -> &'static str {
        let [read, write] = match self {
            Workload::Get => ["GET", "SET"],
            Workload::Rest => ["GET over REST", "PUT over REST"],
            Workload::Expiring => ["GET of keys that expire in 30 minutes", "SET of keys that expire in 30 minutes"],
            Workload::Zipf => ["GET of Zipf keys", "SET of Zipf keys"],
            Workload::Mget => ["MGET of 10 keys", "SET beside MGET"],
            Workload::Hgetall => ["HGETALL of 10 fields", "HSET"],
        };
        if request == Request::Read { read } else { write }
    }

    /// Returns the most round trips that a request in the mode `lease` may take at the leader and at a follower.
    pub(super) fn targets(self, request: Request) -> [f64; 2] {
        match (request, self) {
            (Request::Write, _) => [1.25, 2.35],
            (Request::Read, Workload::Zipf) => [0.1, 0.2],
            (Request::Read, _) => [0.1, 0.1],
        }
    }

    pub(super) fn is_in_etcd(self) -> bool {
        matches!(self, Workload::Get | Workload::Zipf)
    }

    fn key(self, number: u64) -> String {
        match self {
            Workload::Expiring => format!("expiring{number}"),
            Workload::Hgetall => format!("hash{number}"),
            _ => load::key(number),
        }
    }

    fn any_key(self) -> String {
        self.key(if self == Workload::Zipf { zipf_number(rand::random()) } else { rand::random_range(0..KEYS) })
    }

    /// Sets the workload's keys, unless it uses the strings that every cluster starts with.
    pub(super) fn load(self, group: &Group) -> anyhow::Result<()> {
        let value = any_value(VALUE_BYTES);
        let ttl_s = TTL_S.to_string();
        let (name, arguments, expected) = match self {
            Workload::Expiring => ("SET", vec![value.as_str(), "EX", &ttl_s], Reply::Done),
            Workload::Hgetall => {
                let fields = FIELDS.into_iter().flat_map(|field| [field, &value[..FIELD_BYTES]]);
                ("HSET", fields.collect(), Reply::Number(FIELDS.len() as i64))
            }
            _ => return Ok(()),
        };

        let mut resp = Resp::new(group.system.client_address(group.name(0)));
        let keys = Vec::from_iter((0..KEYS).map(|number| self.key(number)));
        for keys in keys.chunks(LOADED_TOGETHER) {
            let commands = Vec::from_iter(keys.iter().map(|key| [&[name, key.as_str()][..], &arguments].concat()));
            for reply in resp.ask(&commands) {
                let reply = reply.map_err(failed)?;
                ensure!(reply == expected, "expected {expected:?} from {name}, found {reply:?}");
            }
        }

        if self == Workload::Expiring {
            let ttl = resp.command(vec!["TTL", &keys[0]]).map_err(failed)?;
            ensure!(matches!(ttl, Reply::Number(1..=TTL_S)), "expected a TTL of up to {TTL_S} s, found {ttl:?}");
        }
        Ok(())
    }
}

/// A connection in a workload's protocol.
enum Connection {
    /// For workloads that only set and get strings.
    Plain(Box<dyn Client>),
    Commands(Resp),
}

impl Connection {
    fn new(workload: Workload, group: &Group, member: usize) -> Connection {
        match workload {
            Workload::Get | Workload::Zipf => Connection::Plain(group.system.client(group.name(member))),
            Workload::Rest => Connection::Plain(Box::new(group.client(member))),
            _ => Connection::Commands(Resp::new(group.system.client_address(group.name(member)))),
        }
    }
}

/// One client. Its first request is a write.
pub(super) struct Session {
    workload: Workload,
    connection: Connection,
    /// A second connection in the mode `local`, where a connection that has written reads linearizably.
    local_reader: Option<Connection>,
    /// The number of reads before the next write, or `None` before the first write.
    reads_left: Option<u32>,
}

impl Session {
    pub(super) fn new(workload: Workload, group: &Group, member: usize) -> Session {
        let connect = || Connection::new(workload, group, member);
        let local_reader = (group.setup.reads == ReadMode::Local).then(connect);
        Session { workload, connection: connect(), local_reader, reads_left: None }
    }

    /// Sends the next request. Fails unless the reply is the expected one.
    pub(super) fn perform(&mut self) -> anyhow::Result<Request> {
        let (request, reads_left) = match self.reads_left {
            // The clients must not all write at the same time.
            None => (Request::Write, rand::random_range(0..REQUESTS_PER_WRITE)),
            Some(0) => (Request::Write, REQUESTS_PER_WRITE - 1),
            Some(count) => (Request::Read, count - 1),
        };
        self.reads_left = Some(reads_left);

        match request {
            Request::Read => self.read()?,
            Request::Write => self.write()?,
        }
        Ok(request)
    }

    fn read(&mut self) -> anyhow::Result<()> {
        let workload = self.workload;
        let key = workload.any_key();
        let reply = match (self.local_reader.as_mut().unwrap_or(&mut self.connection), workload) {
            (Connection::Plain(client), _) => client.get(&key).map(Reply::Value),
            (Connection::Commands(resp), Workload::Hgetall) => resp.command(vec!["HGETALL", &key]),
            (Connection::Commands(resp), Workload::Mget) => {
                let keys = Vec::from_iter((0..MANY).map(|_| workload.any_key()));
                resp.command(["MGET"].into_iter().chain(keys.iter().map(String::as_str)).collect())
            }
            (Connection::Commands(resp), _) => resp.command(vec!["GET", &key]),
        };

        let is_value = |reply: &Reply| matches!(reply, Reply::Value(Some(value)) if value.len() == VALUE_BYTES);
        match (reply.map_err(failed)?, workload) {
            (Reply::List(words), Workload::Hgetall) if words.len() == 2 * FIELDS.len() => Ok(()),
            (Reply::List(values), Workload::Mget) if values.len() == MANY && values.iter().all(is_value) => Ok(()),
            (reply, _) if is_value(&reply) => Ok(()),
            (reply, _) => bail!("expected the data that was loaded, found {reply:?}"),
        }
    }

    /// Changes the value of a random key.
    pub(super) fn write(&mut self) -> anyhow::Result<()> {
        let key = self.workload.any_key();
        let value = any_value(VALUE_BYTES);
        let resp = match &mut self.connection {
            Connection::Plain(client) => return client.set(&[(key, value)]).remove(0).map_err(failed),
            Connection::Commands(resp) => resp,
        };

        let ttl_s = TTL_S.to_string();
        let (command, expected) = match self.workload {
            Workload::Hgetall => (vec!["HSET", &key, FIELDS[0], &value[..FIELD_BYTES]], Reply::Number(0)),
            Workload::Expiring => (vec!["SET", &key, &value, "EX", &ttl_s], Reply::Done),
            _ => (vec!["SET", &key, &value], Reply::Done),
        };
        let reply = resp.command(command).map_err(failed)?;
        ensure!(reply == expected, "expected {expected:?}, found {reply:?}");
        Ok(())
    }
}

/// Returns a value that starts with random digits, so that writing it changes the key.
fn any_value(len: usize) -> String {
    format!("{:v<len$}", rand::random::<u64>())
}

/// Returns the key number at this quantile of the Zipf distribution.
fn zipf_number(quantile: f64) -> u64 {
    let total = ZIPF_SUMS[ZIPF_SUMS.len() - 1];
    ZIPF_SUMS.partition_point(|sum| *sum < quantile * total) as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_zipf_key_gets_a_tenth_of_the_requests() {
        assert_eq!([0.0, 0.09, 0.1, 1.0].map(zipf_number), [0, 0, 1, KEYS - 1]);
    }
}
