//! Queues the keys that a primary names in its keyspace notifications. They can be incomplete or turned off, so they are only
//! hints.

use std::fmt::Write as _;

use kvd_client::RedisReply;

use super::address::Address;
use super::changes::{CHANGES_BYTES, Change};
use super::connection::{Connection, Incoming, KeepAlive, accepted, is_refusal};
use super::reader::{TIMEOUT, number};
use crate::run::mirror::Stopped;
use crate::run::mirror::spool::Spool;

/// A server can publish either kind of channel, or both.
const KEYSPACE: &str = "__keyspace@";
const KEYEVENT: &str = "__keyevent@";

/// Starts to queue the changes, which have no position. Returns `None` if the source refuses the subscription.
pub(super) async fn start<P: 'static>(address: &Address) -> Result<Option<Spool<Option<P>>>, Stopped> {
    let mut connection = Connection::open(address).await?;
    let reply = connection.try_call(&["PSUBSCRIBE", &format!("{KEYSPACE}*"), &format!("{KEYEVENT}*")]).await?;
    if is_refusal(&reply) {
        return Ok(None);
    }
    accepted(address.role, "PSUBSCRIBE", reply)?;

    let Connection { mut incoming, outgoing } = connection;
    // The replies keep the reader from timing out while no key changes.
    let keep_alive = KeepAlive::start(outgoing, &["PING"], TIMEOUT / 6);
    let changes = Spool::start_with(async move || {
        let _keep_alive = &keep_alive;
        Ok(Some((None, next_lines(&mut incoming).await?)))
    })?;
    Ok(Some(changes))
}

/// Reads the notifications that have arrived, and returns one line for each [`Change`].
async fn next_lines(incoming: &mut Incoming) -> Result<Option<String>, Stopped> {
    let mut lines = String::new();
    loop {
        if let Some((database, key)) = changed_key(&incoming.reply().await?) {
            writeln!(lines, "{}", Change::of_key(database, key)?).expect("a string accepts every write");
        }
        if !incoming.has_buffered_data() || lines.len() >= CHANGES_BYTES {
            // The queue adds the last newline.
            return Ok(lines.pop().map(|_| lines));
        }
    }
}

/// Returns the database and the key of a notification, or `None` for another reply.
fn changed_key(reply: &RedisReply) -> Option<(u64, &[u8])> {
    let RedisReply::Array(parts) = reply else { return None };
    let [_, _pattern, RedisReply::Bytes(channel), RedisReply::Bytes(message)] = &parts[..] else { return None };

    let (prefix, rest) = channel.split_at_checked(KEYSPACE.len())?;
    let (database, rest) = rest.split_at(rest.iter().position(|byte| *byte == b'_')?);
    let key = if prefix == KEYSPACE.as_bytes() { rest.strip_prefix(b"__:")? } else { message };
    Some((number(database)?, key))
}
