//! Examines the databases of a server by selecting each one, because INFO can omit a database that has keys.

use std::collections::{BTreeMap, BTreeSet};
use std::iter;

use bytes::Bytes;
use kvd_client::RedisReply;

use super::changes::supported;
use super::connection::{accepted, has_code, is_refusal};
use super::node::{Node, means_no_database};
use crate::escape::escape;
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

    for (database, replies) in run_in_each(node, &["SCAN 0 COUNT 1", "DBSIZE"]).await? {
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
    for (database, replies) in run_in_each(node, &["RANDOMKEY"; RANDOM_KEYS]).await? {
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

/// Fails if the server may have keys in a database that neither SELECT nor INFO reveals.
pub(super) async fn require_all_visible(node: &Node) -> Result<(), Stopped> {
    if node.address.skips_refused_databases || node.info.lists_all_databases() {
        return Ok(());
    }

    let replies = probe(node, 1..USUAL_DATABASES).await?;
    let refusal = replies.iter().find(|(_, reply)| is_refusal(reply) && !means_no_database(reply));
    let Some((database, RedisReply::Error(error))) = refusal else { return Ok(()) };

    let message = format!(
        "cannot examine database {database}, because {} has refused SELECT ({}) and its INFO may omit databases",
        node.address.role,
        escape(error.as_bytes())
    );
    let advice =
        "grant the user +select; if you know that the refused databases have no keys, add --skip-refused-databases";
    Err(Stopped::conflict(&message, advice))
}

/// Returns the databases other than 0 that the server lets the user select.
async fn selectable(node: &Node) -> Result<Vec<u64>, Stopped> {
    if let Some(databases) = node.other_databases.get() {
        return Ok(databases.clone());
    }

    let mut replies = probe(node, (1..=USUAL_DATABASES).chain([IMPOSSIBLE_DATABASE])).await?;
    if replies.remove(&IMPOSSIBLE_DATABASE).is_some_and(|reply| !is_refusal(&reply)) {
        replies.clear();
    } else if !is_refusal(&replies[&USUAL_DATABASES]) {
        replies = probe(node, 1..DATABASES_MAX).await?;
    }

    // An unknown error can be a service's own wording for a missing database, but only if all higher databases get one too.
    let is_unknown = |reply: &RedisReply| is_refusal(reply) && !means_no_database(reply) && !has_code(reply, "NOPERM");
    if let Some(reply) = replies.values().rev().skip_while(|reply| is_unknown(reply)).find(|reply| is_unknown(reply)) {
        accepted(node.address.role, "SELECT", reply.clone())?;
    }

    // Such an error can still be a rate limit, so the next call probes again.
    let is_certain = !replies.values().any(is_unknown);
    replies.retain(|_, reply| !is_refusal(reply));
    let databases: Vec<u64> = replies.into_keys().collect();
    if is_certain {
        node.other_databases.get_or_init(|| databases.clone());
    }
    Ok(databases)
}

/// Returns the reply to SELECT for each candidate.
async fn probe(node: &Node, candidates: impl Iterator<Item = u64>) -> Result<BTreeMap<u64, RedisReply>, Stopped> {
    let mut found = try_in_each(node, &Vec::from_iter(candidates), &[]).await?;
    found.remove(&0);
    Ok(found.into_iter().map(|(database, mut replies)| (database, replies.remove(0))).collect())
}

/// Runs `lines` in every selectable database, and returns their replies. Fails if a database can no longer be selected.
async fn run_in_each(node: &Node, lines: &[&str]) -> Result<BTreeMap<u64, Vec<RedisReply>>, Stopped> {
    let mut found = try_in_each(node, &selectable(node).await?, lines).await?;
    for (database, replies) in &mut found {
        let selection = replies.remove(0);
        if *database != 0 {
            accepted(node.address.role, "SELECT", selection)?;
        }
    }
    Ok(found)
}

/// Runs SELECT and `lines` for database 0 and for `others`, in one pipeline. Returns the replies, which can be refusals.
async fn try_in_each(node: &Node, others: &[u64], lines: &[&str]) -> Result<BTreeMap<u64, Vec<RedisReply>>, Stopped> {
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

    let found: BTreeMap<_, _> = iter::zip(databases, replies.chunks(1 + lines.len()).map(<[_]>::to_vec)).collect();
    let has_left_database_0 = others.iter().any(|database| !is_refusal(&found[database][0]));
    if has_left_database_0 {
        accepted(node.address.role, "SELECT", found[&0][0].clone())?;
    }
    Ok(found)
}
