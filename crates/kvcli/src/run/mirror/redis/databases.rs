//! Examines the databases of a server by selecting each one, because INFO can omit a database that has keys.

use std::collections::{BTreeMap, BTreeSet};
use std::iter;

use bytes::Bytes;
use kvd_client::RedisReply;

use super::changes::supported;
use super::connection::{accepted, is_refusal};
use super::node::Node;
use crate::run::mirror::Stopped;
use crate::run::mirror::records::Name;

/// Redis's default number of databases, and the number that is tried on a server that has more.
const USUAL_DATABASES: u64 = 16;
const DATABASES_MAX: u64 = 256;

/// No server has this database, so a server that selects it ignores SELECT.
const IMPOSSIBLE_DATABASE: u64 = i32::MAX as u64;

/// The number of random keys that are drawn from each database.
const RANDOM_KEYS: usize = 16;

/// Returns every database that may have keys, with the highest number of keys that any command reports for it.
pub(super) async fn key_counts(node: &Node) -> Result<BTreeMap<u64, u64>, Stopped> {
    let mut counts = node.read_info("keyspace").await?.keys_by_database();
    let empty_scan = RedisReply::Array(vec![RedisReply::Bytes("0".into()), RedisReply::Array(Vec::new())]);

    for (database, replies) in run_in_each(node, selectable(node).await?, &["SCAN 0 COUNT 1", "DBSIZE"]).await? {
        let size = if let RedisReply::Integer(size) = replies[1] { size.unsigned_abs() } else { 0 };
        if replies[0] != empty_scan || size > 0 {
            let count = counts.entry(database).or_default();
            *count = size.max(scanned_keys(&replies[0])).max(*count);
        }
    }
    Ok(counts)
}

fn scanned_keys(reply: &RedisReply) -> u64 {
    let RedisReply::Array(parts) = reply else { return 0 };
    if let [_cursor, RedisReply::Array(keys)] = &parts[..] { keys.len() as u64 } else { 0 }
}

pub(super) async fn count_keys(node: &Node) -> Result<u64, Stopped> {
    Ok(key_counts(node).await?.values().sum())
}

/// Returns some keys without using SCAN or INFO. The result is empty if the server refuses RANDOMKEY.
pub(super) async fn random_keys(node: &Node) -> Result<BTreeSet<Name>, Stopped> {
    let mut names = BTreeSet::new();
    for (database, replies) in run_in_each(node, selectable(node).await?, &["RANDOMKEY"; RANDOM_KEYS]).await? {
        let Some(db) = supported(database) else { continue };
        for reply in replies {
            if let RedisReply::Bytes(key) = reply {
                names.insert(Name { db, key: key.to_vec() });
            }
        }
    }

    names.retain(|name| !name.is_state_key() && !name.is_staging_key());
    Ok(names)
}

/// Returns the databases other than 0 that the server lets the user select.
async fn selectable(node: &Node) -> Result<&[u64], Stopped> {
    if let Some(databases) = node.other_databases.get() {
        return Ok(databases);
    }

    let candidates: Vec<u64> = (1..=USUAL_DATABASES).chain([IMPOSSIBLE_DATABASE]).collect();
    let mut found = run_in_each(node, &candidates, &[]).await?;
    if found.contains_key(&IMPOSSIBLE_DATABASE) {
        found.clear();
    } else if found.contains_key(&USUAL_DATABASES) {
        found = run_in_each(node, &Vec::from_iter(1..DATABASES_MAX), &[]).await?;
    }

    found.remove(&0);
    Ok(node.other_databases.get_or_init(|| found.into_keys().collect()))
}

/// Runs `lines` in database 0 and in `others`, in one pipeline. Returns the replies of each database that could be selected.
async fn run_in_each(node: &Node, others: &[u64], lines: &[&str]) -> Result<BTreeMap<u64, Vec<RedisReply>>, Stopped> {
    let words = |line: &str| line.split(' ').map(|word| Bytes::from(word.to_owned())).collect::<Vec<_>>();

    // Database 0 comes last, because the node expects it to stay selected.
    let databases = [others, &[0]].concat();
    let mut commands = Vec::new();
    for database in &databases {
        commands.push(words(&format!("SELECT {database}")));
        commands.extend(lines.iter().copied().map(words));
    }
    let commands: Vec<&[Bytes]> = commands.iter().map(Vec::as_slice).collect();
    let replies = node.pipeline(Some(0), &commands).await?;

    // A temporary error must not make a database look empty.
    for (command, reply) in iter::zip(commands, &replies).filter(|(_, reply)| !is_refusal(reply)) {
        accepted(node.address.role, &String::from_utf8_lossy(&command[0]), reply.clone())?;
    }

    let mut found = BTreeMap::new();
    for (database, replies) in iter::zip(databases, replies.chunks(1 + lines.len())) {
        if database == 0 || !is_refusal(&replies[0]) {
            found.insert(database, replies[1..].to_vec());
        }
    }
    Ok(found)
}
