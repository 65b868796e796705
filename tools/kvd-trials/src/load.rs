//! A single-threaded load generator that measures throughput and latency. Its clients run in a closed loop or at a
//! fixed rate.

use std::net::{Ipv4Addr, SocketAddr};
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use std::{io, thread};

use kvd_client::{Client, Key, Set};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::runtime::Builder;
use tokio::task::{JoinSet, LocalSet};

use crate::systems::{Connection, System};
use crate::time::wait;

/// The kind of request that the clients send.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Work {
    Write,
    /// A write, pipelined with a WAIT for one replica.
    WriteAndWait,
    /// A linearizable read.
    Read,
    /// A linearizable read on a connection that has written once.
    ReadAfterWrite,
    /// A read, or a write for one request in [`REQUESTS_PER_WRITE`].
    MostlyRead,
    /// An optimistic transaction that reads a key and writes it, as JuiceFS changes its metadata.
    Transaction,
    /// A read from the member's local replica.
    ReadLocally,
    /// An atomic write of [`MANY`] keys.
    WriteMany(Protocol),
    /// An atomic read of [`MANY`] keys.
    ReadMany(Protocol),
}

/// The protocol used with kvd. It is ignored for etcd.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Protocol {
    Redis,
    Rest,
}

/// The number of keys in a multi-key request.
pub(crate) const MANY: usize = 10;

pub(crate) const REQUESTS_PER_WRITE: u32 = 20;

const MISSING: &str = "a key that was set is missing";

impl Work {
    /// Returns the number of keys in one request.
    fn keys(self) -> usize {
        if matches!(self, Work::WriteMany(_) | Work::ReadMany(_)) { MANY } else { 1 }
    }
}

pub(crate) fn is_over(ended: &AtomicBool) -> bool {
    ended.load(Ordering::Relaxed) // Relaxed ordering is sufficient, because the stop flag guards no other data.
}

/// Runs `clients` on another thread while `observe` runs, then sets their stop flag. Returns the results of both.
pub(crate) fn during<L: Send, T>(clients: impl FnOnce(&AtomicBool) -> L + Send, observe: impl FnOnce() -> T) -> (L, T) {
    let ended = AtomicBool::new(false);
    thread::scope(|scope| {
        let clients = scope.spawn(|| clients(&ended));
        let observed = observe();
        ended.store(true, Ordering::Relaxed); // Relaxed ordering is sufficient, because the stop flag guards no other data.
        (clients.join().expect("the clients do not panic"), observed)
    })
}

/// The member and the key numbers that one client uses. A multi-key request takes consecutive entries of `keys`.
#[derive(Clone, Copy)]
pub(crate) struct Target<'a> {
    /// The member's address for RESP or gRPC.
    pub(crate) member: SocketAddr,
    pub(crate) keys: &'a [u64],
}

/// Distributes the clients evenly over the members. Each client uses all keys.
pub(crate) fn spread<'a>(system: System, members: &[Ipv4Addr], clients: usize, keys: &'a [u64]) -> Vec<Target<'a>> {
    members.iter().cycle().take(clients).map(|member| Target { member: system.client_address(*member), keys }).collect()
}

pub(crate) fn key(number: u64) -> String {
    format!("key{number}")
}

/// The results of a load run.
pub(crate) struct Load {
    /// The completion time and latency of each response, sorted by latency.
    responses: Vec<(Instant, Duration)>,
    /// The time and error of each failed request.
    pub(crate) failures: Vec<(Instant, String)>,
    elapsed: Duration,
}

impl Load {
    /// Collects the completion times and latencies of requests that have all succeeded.
    pub(crate) fn of(mut responses: Vec<(Instant, Duration)>, elapsed: Duration) -> Load {
        responses.sort_unstable_by_key(|(_, latency)| *latency);
        Load { responses, failures: Vec::new(), elapsed }
    }

    pub(crate) fn count(&self) -> usize {
        self.responses.len()
    }

    pub(crate) fn rate(&self) -> f64 {
        self.count() as f64 / self.elapsed.as_secs_f64()
    }

    /// Returns a latency quantile in milliseconds, or NaN if there were no responses.
    pub(crate) fn quantile_ms(&self, quantile: f64) -> f64 {
        let rank = (quantile * self.count() as f64).ceil() as usize;
        self.responses.get(rank.saturating_sub(1)).map_or(f64::NAN, |(_, latency)| latency.as_secs_f64() * 1_000.0)
    }

    /// Returns the results of the requests that finished in this interval.
    pub(crate) fn within(&self, time: &Range<Instant>) -> Load {
        Load {
            responses: self.responses.iter().filter(|(at, _)| time.contains(at)).copied().collect(),
            failures: self.failures.iter().filter(|(at, _)| time.contains(at)).cloned().collect(),
            elapsed: time.end - time.start,
        }
    }
}

/// A connection to one member.
enum LoadConnection {
    Kvd(TcpStream, Vec<u8>),
    Rest(Client),
    Etcd(Connection),
}

impl LoadConnection {
    async fn open(system: System, member: SocketAddr, work: Work) -> io::Result<LoadConnection> {
        match system {
            System::Etcd => Connection::open(member).await.map(LoadConnection::Etcd),
            _ if matches!(work, Work::WriteMany(Protocol::Rest) | Work::ReadMany(Protocol::Rest)) => {
                Client::new(&format!("http://{}:7480", member.ip())).map(LoadConnection::Rest).map_err(io::Error::other)
            }
            _ => {
                let stream = TcpStream::connect(member).await?;
                stream.set_nodelay(true)?;
                let mut connection = LoadConnection::Kvd(stream, Vec::new());
                match work {
                    Work::ReadLocally => connection.command(&["READONLY"]).await?,
                    Work::ReadAfterWrite => connection.command(&["SET", "opened", "1"]).await?,
                    _ => {}
                }
                Ok(connection)
            }
        }
    }

    /// Sends a RESP command and waits for its reply.
    async fn command(&mut self, words: &[&str]) -> io::Result<()> {
        self.pipeline(&[words]).await
    }

    /// Sends RESP commands in one write, and waits for their replies.
    async fn pipeline(&mut self, commands: &[&[&str]]) -> io::Result<()> {
        let LoadConnection::Kvd(stream, buffer) = self else { unreachable!("this connection does not use RESP") };
        buffer.clear();
        for words in commands {
            buffer.extend(format!("*{}\r\n", words.len()).as_bytes());
            for word in *words {
                buffer.extend(format!("${}\r\n{word}\r\n", word.len()).as_bytes());
            }
        }
        stream.write_all(buffer).await?;

        buffer.clear();
        let mut answered_len = 0;
        for _ in commands {
            answered_len = loop {
                if let Some(rest) = after_reply(&buffer[answered_len..])? {
                    break buffer.len() - rest.len();
                }
                if stream.read_buf(buffer).await? == 0 {
                    return Err(io::ErrorKind::UnexpectedEof.into());
                }
            };
        }
        Ok(())
    }

    /// Sends one request. `keys` must have the length that `work` requires.
    async fn work(&mut self, work: Work, keys: &[String], value: &str) -> io::Result<()> {
        let key = keys[0].as_str();
        let names = keys.iter().map(String::as_str);

        match (self, work) {
            (LoadConnection::Etcd(connection), Work::Write) => connection.put(key, value).await,
            (LoadConnection::Etcd(connection), Work::WriteMany(_)) => connection.put_many(keys, value).await,
            (LoadConnection::Etcd(_), Work::ReadMany(_)) => unreachable!("no benchmark reads several keys from etcd"),
            (LoadConnection::Etcd(connection), read) => connection.get(key, read == Work::ReadLocally).await.map(drop),
            (LoadConnection::Rest(client), Work::WriteMany(_)) => {
                let set = |key| Set::new(Key::new(str::as_bytes(key)).expect("it is short"), value.to_owned());
                client.set_many(names.map(set).collect()).await.map(drop).map_err(io::Error::other)
            }
            (LoadConnection::Rest(client), _) => {
                let items = client.get_many(keys).await.map_err(io::Error::other)?.items;
                if items.iter().all(|item| item.found.is_some()) { Ok(()) } else { Err(io::Error::other(MISSING)) }
            }
            (connection, Work::Write) => connection.command(&["SET", key, value]).await,
            (connection, Work::WriteAndWait) => connection.pipeline(&[&["SET", key, value], &["WAIT", "1", "0"]]).await,
            (connection, Work::Read | Work::ReadAfterWrite | Work::MostlyRead | Work::ReadLocally) => {
                connection.command(&["GET", key]).await
            }
            (connection, Work::Transaction) => {
                connection.command(&["WATCH", key]).await?;
                connection.command(&["GET", key]).await?;
                connection.pipeline(&[&["MULTI"], &["SET", key, value], &["EXEC"]]).await
            }
            (connection, Work::WriteMany(_)) => {
                connection
                    .command(&Vec::from_iter(["MSET"].into_iter().chain(names.flat_map(|key| [key, value]))))
                    .await
            }
            (connection, Work::ReadMany(_)) => {
                connection.command(&Vec::from_iter(["MGET"].into_iter().chain(names))).await
            }
        }
    }
}

/// Returns the bytes after the first RESP reply, or `None` if that reply is incomplete.
fn after_reply(bytes: &[u8]) -> io::Result<Option<&[u8]>> {
    let Some(end) = bytes.iter().position(|byte| *byte == b'\n') else { return Ok(None) };
    let line = String::from_utf8_lossy(&bytes[..end]);
    let mut rest = &bytes[end + 1..];
    let count = || line[1..].trim_end().parse::<usize>().map_err(|_| io::Error::other(MISSING));
    match bytes[0] {
        b'-' => Err(io::Error::other(line.into_owned())),
        // A bulk string's contents follow its length line.
        b'$' => Ok(rest.get(count()? + 2..)),
        b'*' => {
            for _ in 0..count()? {
                let Some(after_element) = after_reply(rest)? else { return Ok(None) };
                rest = after_element;
            }
            Ok(Some(rest))
        }
        _ => Ok(Some(rest)),
    }
}

/// Sets all keys once.
pub(crate) fn fill(system: System, members: &[SocketAddr], keys: u64, value_bytes: usize) {
    let runtime = Builder::new_current_thread().enable_all().build().expect("a runtime can be created");
    let value = "v".repeat(value_bytes);
    runtime.block_on(async {
        let mut clients = JoinSet::new();
        for client in 0..64 {
            let member = members[client % members.len()];
            let value = value.clone();
            clients.spawn(async move {
                let mut connection =
                    LoadConnection::open(system, member, Work::Write).await.expect("the cluster is available");
                for number in (client as u64..keys).step_by(64) {
                    connection.work(Work::Write, &[key(number)], &value).await.expect("the cluster is available");
                }
            });
        }
        clients.join_all().await;
    });
}

/// Runs the clients until `ended` is set, reconnecting after errors. `rate` is the total number of requests per second.
pub(crate) fn run(
    system: System,
    clients: &[Target<'_>],
    work: Work,
    value_bytes: usize,
    rate: Option<u32>,
    ended: &AtomicBool,
) -> Load {
    let runtime = Builder::new_current_thread().enable_all().build().expect("a runtime can be created");
    let value = &"v".repeat(value_bytes);
    let start = Instant::now();

    let tasks = clients.iter().enumerate().map(|(client, Target { member, keys })| async move {
        let mut random = SmallRng::seed_from_u64(client as u64);
        let mut responses = Vec::new();
        let mut failures = Vec::new();
        let mut idle_connection = None;
        for turn in (client as u32..).step_by(clients.len()).take_while(|_| !is_over(ended)) {
            // Latency is measured from the first attempt, so it includes retries.
            let sent_at = match rate {
                Some(rate) => wait_until_due(start + Duration::from_secs(1) * turn / rate).await,
                None => Instant::now(),
            };

            let first = random.random_range(0..keys.len() / work.keys()) * work.keys();
            let keys: Vec<String> = keys[first..][..work.keys()].iter().copied().map(key).collect();
            let work =
                if work == Work::MostlyRead && random.random_ratio(1, REQUESTS_PER_WRITE) { Work::Write } else { work };
            while !is_over(ended) {
                let attempt = async {
                    let mut connection = match idle_connection.take() {
                        Some(connection) => connection,
                        None => LoadConnection::open(system, *member, work).await?,
                    };
                    connection.work(work, &keys, value).await.map(|()| connection)
                };
                match attempt.await {
                    Ok(connection) => {
                        responses.push((Instant::now(), sent_at.elapsed()));
                        idle_connection = Some(connection);
                        break;
                    }
                    Err(error) => failures.push((Instant::now(), error.to_string())),
                }
                wait(Duration::from_millis(5)).await;
            }
        }
        (responses, failures)
    });

    let all = LocalSet::new().block_on(&runtime, futures_util::future::join_all(tasks));
    let mut load = Load { responses: Vec::new(), failures: Vec::new(), elapsed: start.elapsed() };
    for (responses, failures) in all {
        load.responses.extend(responses);
        load.failures.extend(failures);
    }
    load.responses.sort_unstable_by_key(|(_, latency)| *latency);
    load
}

/// Waits until a request is due, and returns the start time for its latency. Delay caused by an earlier slow response
/// is included, which avoids coordinated omission, but timer delay is not.
async fn wait_until_due(due: Instant) -> Instant {
    let Some(remaining) = due.checked_duration_since(Instant::now()) else { return due };
    wait(remaining).await;
    Instant::now()
}

/// Writes `keys` in turn through each member, and repeats a write that fails or exceeds a short timeout. Returns the times of
/// each member's successful responses relative to the start.
pub(crate) fn answers(system: System, members: &[Ipv4Addr], keys: &[String], ended: &AtomicBool) -> Vec<Vec<Duration>> {
    let runtime = Builder::new_current_thread().enable_all().build().expect("a runtime can be created");
    let start = Instant::now();
    runtime.block_on(async {
        let tasks = members.iter().map(|member| async move {
            let mut response_times = Vec::new();
            let mut idle_connection = None;
            while !is_over(ended) {
                let attempt = async {
                    let mut connection = match idle_connection.take() {
                        Some(connection) => connection,
                        None => LoadConnection::open(system, system.client_address(*member), Work::Write).await?,
                    };
                    connection
                        .work(Work::Write, &keys[response_times.len() % keys.len()..], "1")
                        .await
                        .map(|()| connection)
                };
                if let Ok(Ok(connection)) = tokio::time::timeout(Duration::from_millis(250), attempt).await {
                    response_times.push(start.elapsed());
                    idle_connection = Some(connection);
                }
                wait(Duration::from_millis(2)).await;
            }
            response_times
        });
        futures_util::future::join_all(tasks).await
    })
}
