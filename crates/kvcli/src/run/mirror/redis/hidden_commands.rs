//! Finds the commands that `rename-command` disables or renames on the source, and that the target would offer again.
//!
//! Neither CONFIG GET nor ACL LIST shows that directive. However, COMMAND INFO does not find such a command under its own name.

use kvd_client::{Client, RedisReply};

use super::commands::CommandTable;
use super::connection::unexpected;
use super::node::Node;
use crate::exit::Failure;

/// The newest version whose commands both Redis and Valkey have. Their later version numbers are not comparable.
const COMMON_VERSION: (u32, u32) = (7, 2);

const UNKNOWN: &str = "\
    the source refuses COMMAND INFO, so look for rename-command in its configuration; kvd offers such commands again";

/// Returns a note about the hidden commands, or `None` if there are none.
pub(super) async fn note(source: &Node, commands: &CommandTable, target: &Client) -> Result<Option<String>, Failure> {
    let source_version = version(source.info.text("redis_version")).unwrap_or_default().min(COMMON_VERSION);

    // A disabled command is missing from the source's table, so only its age shows that the source should have it.
    let mut expected = target_commands(target).await?;
    expected.retain(|(name, since)| *since <= source_version || commands.contains(name));
    if expected.is_empty() {
        return Ok(None);
    }

    let mut request = vec!["COMMAND", "INFO"];
    request.extend(expected.iter().map(|(name, _)| name.as_str()));
    let entries = match source.try_call(&request).await? {
        RedisReply::Array(entries) => entries,
        RedisReply::Error(_) => return Ok(Some(UNKNOWN.to_owned())),
        _ => return Err(unexpected("COMMAND INFO").into()),
    };

    let hidden = expected.iter().zip(entries).filter(|(_, entry)| *entry == RedisReply::Null);
    let names: Vec<String> = hidden.map(|((name, _), _)| name.to_ascii_uppercase()).collect();
    Ok((!names.is_empty()).then(|| {
        format!(
            "the source has disabled or renamed {}, but kvd has no such setting, and only a token can forbid a command; \
             append the rename-command lines to the input of `kvd token import --redis`, or give applications tokens from \
             `kvd token create NAME --write --no-clear`",
            names.join(", ")
        )
    }))
}

/// Returns the name of each command of the target, and the version that introduced the command.
async fn target_commands(target: &Client) -> Result<Vec<(String, (u32, u32))>, Failure> {
    let RedisReply::Array(documents) = target.redis(&["COMMAND", "DOCS"]).await? else { return Ok(Vec::new()) };

    let mut commands = Vec::new();
    for (name, document) in fields(&documents) {
        let RedisReply::Array(document) = document else { continue };
        let since = fields(document).find(|(field, _)| *field == "since").and_then(|(_, since)| version(text(since)?));
        commands.extend(since.map(|since| (name.to_owned(), since)));
    }
    Ok(commands)
}

/// Iterates over a map, which RESP2 represents as a flat array.
fn fields(map: &[RedisReply]) -> impl Iterator<Item = (&str, &RedisReply)> {
    map.as_chunks().0.iter().filter_map(|[name, value]| Some((text(name)?, value)))
}

fn text(reply: &RedisReply) -> Option<&str> {
    let RedisReply::Bytes(bytes) = reply else { return None };
    str::from_utf8(bytes).ok()
}

/// Parses the major and the minor number of a version such as `7.2.4`.
fn version(text: &str) -> Option<(u32, u32)> {
    let mut numbers = text.split('.').map(str::parse);
    Some((numbers.next()?.ok()?, numbers.next()?.ok()?))
}
