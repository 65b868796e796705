//! Tests the latency histograms, the slow log, hot keys and the Redis statistics with real servers.

mod clusters;
mod slow_log;
mod statistics;
mod tokens;
mod totals;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use kvd_testkit::{RespConnection, RespReply, Server, resp_request};
use serde_json::Value;

use crate::rest::metrics::samples;
use crate::rest::support::{ask, json};

/// Flags that put every request into the slow log, so that tests do not depend on the speed of the machine.
const LOG_ALL: [&str; 4] = ["--set", "slow_log.threshold=0s", "--set", "slow_log.entries_max=10000"];

/// A script that runs until `script.time_max` stops it.
const ENDLESS: &str = "while true do end";

fn resp(server: &Server) -> RespConnection {
    RespConnection::open(server.resp_address())
}

fn get(server: &Server, path: &str) -> Value {
    json(&ask(server.address(), &format!("GET {path}"), b""))
}

fn metrics(server: &Server) -> BTreeMap<String, f64> {
    samples(&ask(server.address(), "GET /metrics", b""))
}

/// Returns the name of a metric's series for one operation.
fn series(name: &str, protocol: &str, operation: &str) -> String {
    format!("{name}{{protocol=\"{protocol}\",operation=\"{operation}\"}}")
}

/// Sends commands in one write, and returns their replies.
fn pipeline(connection: &mut RespConnection, commands: &[&[&str]]) -> Vec<String> {
    connection.send(&commands.iter().flat_map(|command| resp_request(command)).collect::<Vec<_>>());
    commands.iter().map(|_| connection.read().to_string()).collect()
}

/// Returns the fields of an INFO section.
fn info(connection: &mut RespConnection, section: &str) -> BTreeMap<String, String> {
    let RespReply::Bulk(text) = connection.command(&["INFO", section]) else { panic!("INFO returns a string") };
    let fields = str::from_utf8(&text).unwrap().lines().filter_map(|line| line.split_once(':'));
    fields.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
}

/// Returns the slow log's entries for one operation, oldest first.
fn logged(server: &Server, protocol: &str, operation: &str) -> Vec<Value> {
    let log = get(server, "/v1/slow?limit=10000");
    let entries = log["entries"].as_array().unwrap().iter().rev();
    entries.filter(|entry| entry["protocol"] == protocol && entry["operation"] == operation).cloned().collect()
}

/// Returns the names in the `keys` of a slow request or of `/v1/popular`.
fn keys(report: &Value) -> Vec<&str> {
    report["keys"].as_array().unwrap().iter().map(|key| key["key"].as_str().unwrap()).collect()
}

/// Repeats `attempt` until it returns a value. The standalone server's WAIT paces the attempts.
#[track_caller]
fn eventually<T>(server: &Server, attempt: impl Fn() -> Option<T>) -> T {
    let deadline = Instant::now() + Duration::from_secs(60);
    let mut connection = resp(server);
    loop {
        if let Some(value) = attempt() {
            return value;
        }
        assert!(Instant::now() < deadline, "the condition did not hold within a minute");
        connection.run_line("WAIT 1 50");
    }
}
