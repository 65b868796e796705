//! Tests that the classic transaction anomalies cannot occur. Each file in `scripts/` interleaves the transactions of
//! several clients. A line has the client's name (`-` for a request outside any transaction), a request, `->` and the
//! expected response.
//!
//! | Request | Response |
//! |---|---|
//! | `begin MODE`, `commit`, `rollback` | status |
//! | `get K`, `incr K BY` | status and value |
//! | `put K V`, `delete K`, `mset K=V..`, `mdelete K..` | status |
//! | `mget K..` | status and `K=V`, `-` for an absent key |
//! | `list PREFIX` | status and keys, sorted |
//!
//! An error is written as its status, its code and the keys that it lists.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use kvd_testkit::{RawResponse, Server};
use serde_json::{Value, json};

use crate::rest::support::{Session, json as json_of};

/// The clients of one script, with the ID of each client's open transaction.
struct Clients {
    session: Session,
    transactions: BTreeMap<String, String>,
}

impl Clients {
    fn execute(&mut self, client: &str, words: &[&str]) -> String {
        let header = self.transactions.get(client).map(|id| format!("Kvd-Tx: {id}\n")).unwrap_or_default();
        let of_json = |value: Value| value.to_string().into_bytes();

        match words {
            ["begin", mode] => {
                let response = self.session.ask("POST /v1/tx", &of_json(json!({ "mode": mode })));
                if response.status == 201 {
                    let id = json_of(&response)["id"].as_str().unwrap().to_owned();
                    self.transactions.insert(client.to_owned(), id);
                }
                format_response(&response, |_| String::new())
            }
            ["commit"] => {
                let id = self.transactions.remove(client).expect("the client has an open transaction");
                format_response(&self.session.ask(&format!("POST /v1/tx/{id}/commit"), b""), |_| String::new())
            }
            ["rollback"] => {
                let id = self.transactions.remove(client).expect("the client has an open transaction");
                format_response(&self.session.ask(&format!("DELETE /v1/tx/{id}"), b""), |_| String::new())
            }
            ["get", key] => {
                let got = self.session.ask(&format!("GET /v1/keys/{key}\n{header}"), b"");
                format_response(&got, |got| format!(" {}", got.text()))
            }
            ["incr", key, by] => {
                let sum = self.session.ask(&format!("POST /v1/incr/{key}?by={by}\n{header}"), b"");
                format_response(&sum, |sum| format!(" {}", json_of(sum)["value"]))
            }
            ["put", key, value] => {
                let put = self.session.ask(&format!("PUT /v1/keys/{key}\n{header}"), value.as_bytes());
                format_response(&put, |_| String::new())
            }
            ["delete", key] => {
                format_response(&self.session.ask(&format!("DELETE /v1/keys/{key}\n{header}"), b""), |_| String::new())
            }
            ["mset", pairs @ ..] => {
                let pairs = pairs.iter().map(|pair| pair.split_once('=').expect("KEY=VALUE"));
                let items: Vec<Value> = pairs.map(|(key, value)| json!({ "key": key, "value": value })).collect();
                let body = of_json(json!({ "items": items }));
                format_response(&self.session.ask(&format!("POST /v1/mset\n{header}"), &body), |_| String::new())
            }
            ["mdelete", keys @ ..] => {
                let body = of_json(json!({ "keys": keys }));
                format_response(&self.session.ask(&format!("POST /v1/mdelete\n{header}"), &body), |_| String::new())
            }
            ["mget", keys @ ..] => {
                let body = of_json(json!({ "keys": keys }));
                let pair = |item: &Value| {
                    format!(" {}={}", item["key"].as_str().unwrap(), item["value"].as_str().unwrap_or("-"))
                };
                format_response(&self.session.ask(&format!("POST /v1/mget\n{header}"), &body), |got| {
                    json_of(got)["items"].as_array().unwrap().iter().map(pair).collect()
                })
            }
            ["list", prefix] => {
                let page = self.session.ask(&format!("GET /v1/keys?prefix={prefix}\n{header}"), b"");
                format_response(&page, |page| {
                    let page = json_of(page);
                    let mut keys: Vec<_> =
                        page["items"].as_array().unwrap().iter().map(|item| item["key"].as_str().unwrap()).collect();
                    keys.sort_unstable();
                    keys.iter().map(|key| format!(" {key}")).collect()
                })
            }
            other => panic!("unknown script command: {other:?}"),
        }
    }
}

/// Formats a response in script notation. `more` formats the body of a successful response.
fn format_response(response: &RawResponse, more: impl FnOnce(&RawResponse) -> String) -> String {
    if response.status < 300 {
        return format!("{}{}", response.status, more(response));
    }

    let problem: Value = serde_json::from_slice(&response.body).unwrap();
    let errors = problem["errors"].as_array().cloned().unwrap_or_default();
    let keys: String = errors.iter().filter_map(|error| error["key"].as_str()).map(|key| format!(" {key}")).collect();
    format!("{} {}{keys}", response.status, problem["code"].as_str().unwrap())
}

/// Runs the script and returns its text with the actual responses filled in.
fn run(script: &str, server: &Server) -> String {
    let mut clients = Clients { session: Session::open(server.address()), transactions: BTreeMap::new() };
    let mut transcript = String::new();
    for line in script.lines() {
        match line.split_once("->") {
            Some((request, _)) if !line.starts_with('#') => {
                let words: Vec<&str> = request.split_whitespace().collect();
                let (client, words) = words.split_first().expect("the line starts with a client name");
                transcript.push_str(&format!("{request}-> {}\n", clients.execute(client, words)));
            }
            _ => transcript.push_str(&format!("{line}\n")),
        }
    }
    transcript
}

#[test]
fn anomaly_scripts_get_the_expected_responses() {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/rest/scripts");
    let mut names: Vec<_> = fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path()).collect();
    names.sort();
    assert!(names.len() >= 8, "scripts are missing: {names:?}");

    for fsync in ["always", "off"] {
        for path in &names {
            let script = fs::read_to_string(path).unwrap();
            let server = Server::start_with(&["--fsync", fsync]);
            let transcript = run(&script, &server);
            assert!(
                transcript == script,
                "{} with --fsync {fsync} got different responses:\n{transcript}",
                path.display()
            );
        }
    }
}
