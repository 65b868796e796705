//! Tests that every subcommand and option that Valkey has for kvd's commands is either supported or listed in the reference.

use std::collections::{BTreeMap, BTreeSet};

use kvd_testkit::{RespConnection, RespReply, Server};

use super::deployments::open;
use super::every_command::Valkey;

const REFERENCE: &str = include_str!("../../../../docs/reference/redis-commands.md");

const TABLE_HEADER: &str = "| Command | Unsupported |\n|---|---|\n";

/// A request for each unsupported option.
const REQUESTS: [(&str, &str, &str); 9] = [
    ("BGSAVE", "CANCEL", "BGSAVE CANCEL"),
    ("CLIENT KILL", "CAPA", "CLIENT KILL CAPA r"),
    ("CLIENT KILL", "NOT-CAPA", "CLIENT KILL NOT-CAPA r"),
    ("CLIENT LIST", "CAPA", "CLIENT LIST CAPA r"),
    ("CLIENT LIST", "NOT-CAPA", "CLIENT LIST NOT-CAPA r"),
    ("GEOSEARCH", "BYPOLYGON", "GEOSEARCH k BYPOLYGON 3 0 0 0 1 1 1"),
    ("GEOSEARCHSTORE", "BYPOLYGON", "GEOSEARCHSTORE d k BYPOLYGON 3 0 0 0 1 1 1"),
    ("SHUTDOWN", "FAILOVER", "SHUTDOWN FAILOVER"),
    ("SHUTDOWN", "SAFE", "SHUTDOWN NOSAVE SAFE"),
];

/// The subcommands and options of each command, in upper case. A subcommand also has an entry, such as `CLIENT KILL`.
type Keywords = BTreeMap<String, BTreeSet<String>>;

fn items(reply: &RespReply) -> &[RespReply] {
    let RespReply::Array(items) = reply else { panic!("expected an array, found {reply}") };
    items
}

fn upper_case(reply: &RespReply) -> String {
    let RespReply::Bulk(text) = reply else { panic!("expected a string, found {reply}") };
    String::from_utf8_lossy(text).to_uppercase()
}

/// Returns the entries of a map, which RESP2 sends as an array.
fn entries(map: &RespReply) -> impl Iterator<Item = (String, &RespReply)> {
    items(map).chunks(2).map(|entry| (upper_case(&entry[0]), &entry[1]))
}

/// Returns the keywords in the description of a command or of an argument.
fn keywords_of(description: &RespReply) -> BTreeSet<String> {
    let mut keywords = BTreeSet::new();
    for (field, value) in entries(description) {
        match field.as_str() {
            "TOKEN" => keywords.extend([upper_case(value)]),
            "ARGUMENTS" => keywords.extend(items(value).iter().flat_map(keywords_of)),
            "SUBCOMMANDS" => {
                keywords.extend(entries(value).map(|(name, _)| name.split_once('|').unwrap().1.to_owned()))
            }
            _ => {}
        }
    }
    keywords
}

/// Reads a server's keywords from COMMAND DOCS.
fn read_keywords(connection: &mut RespConnection) -> Keywords {
    let docs = connection.command(&["COMMAND", "DOCS"]);

    let mut keywords = Keywords::new();
    let mut commands = Vec::from_iter(entries(&docs));
    while let Some((name, description)) = commands.pop() {
        keywords.insert(name.replace('|', " "), keywords_of(description));
        if let Some((_, subcommands)) = entries(description).find(|(field, _)| field == "SUBCOMMANDS") {
            commands.extend(entries(subcommands));
        }
    }
    keywords
}

/// Returns the pairs of a command and a keyword that the reference lists as unsupported.
fn listed() -> BTreeSet<(&'static str, &'static str)> {
    let (_, table) = REFERENCE.split_once(TABLE_HEADER).expect("the reference has the table");

    let mut listed = BTreeSet::new();
    for row in table.lines().take_while(|line| !line.is_empty()) {
        let (commands, keywords) = row.trim_matches(['|', ' ']).split_once(" | ").expect("a row has two cells");
        for command in commands.split(", ") {
            listed.extend(keywords.split(", ").map(|keyword| (command, keyword)));
        }
    }
    listed
}

#[test]
#[ignore = "needs Valkey: make test-commands"]
fn subcommands_and_options_agree_with_valkey() {
    let (_valkey, mut valkey) = Valkey::start();
    let server = Server::start();
    let in_valkey = read_keywords(&mut valkey);
    let in_kvd = read_keywords(&mut open(&server));

    let mut missing = BTreeSet::new();
    for (command, keywords) in &in_valkey {
        if let Some(supported) = in_kvd.get(command) {
            missing.extend(keywords.difference(supported).map(|keyword| (command.as_str(), keyword.as_str())));
        }
    }

    let listed = listed();
    let unlisted = Vec::from_iter(missing.difference(&listed));
    let stale = Vec::from_iter(listed.difference(&missing));
    assert!(
        unlisted.is_empty() && stale.is_empty(),
        "in docs/reference/redis-commands.md, add {unlisted:?} to the unsupported options, and remove {stale:?}"
    );
}

#[test]
fn unsupported_subcommands_and_options_are_rejected_by_name() {
    let server = Server::start();
    let mut connection = open(&server);

    for (command, keyword) in listed() {
        let example = REQUESTS.iter().find(|example| (example.0, example.1) == (command, keyword));
        let request = example.map_or_else(|| format!("{command} {keyword}"), |example| example.2.to_owned());

        let reply = connection.run_line(&request);
        let name = match command {
            "CLUSTER" => "cluster support disabled",
            "MODULE" => "modules",
            _ => keyword,
        };
        assert!(reply.starts_with("(error) ERR") && reply.contains(name), "{request}: {reply}");
    }
}
