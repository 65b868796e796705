//! The `subscribe` and `publish` commands.

use std::io::Write as _;
use std::os::unix::ffi::OsStrExt as _;

use kvd_client::Delivery;
use serde_json::{Map, Value};

use super::watch::GAP_HINT;
use super::{Connection, redis};
use crate::escape::escape;
use crate::exit::{Exit, Failure};
use crate::flags::Subscribe;
use crate::render::{self, Output, View, json_field};

/// Prints messages until the process is interrupted, standard output is closed, or the count is reached.
pub(super) fn subscribe(client: &Connection, output: &mut Output, arguments: &Subscribe) -> Result<Exit, Failure> {
    let names: Vec<&[u8]> = arguments.channels.iter().map(|name| name.as_bytes()).collect();
    if names.contains(&&b""[..]) {
        return Err(Failure::usage("a channel's name must not be empty"));
    }
    if !arguments.pattern && names.iter().any(|name| name.contains(&b'*')) {
        output.note("hint: * is a part of the channel's name; to use it as a wildcard, add --pattern")?;
    }

    let deliveries: Box<dyn Iterator<Item = _>> = if arguments.pattern {
        Box::new(client.subscribe_to_patterns(&names))
    } else {
        Box::new(client.subscribe(&names))
    };
    let mut has_subscribed = false;
    let mut count = 0;

    for delivery in deliveries {
        match delivery? {
            Delivery::Subscribed(name) if name == names[0] && has_subscribed => {
                let gap = "subscribed again after a lost connection; messages that were published meanwhile are lost";
                if !arguments.allow_gaps {
                    return Err(Failure::new(Exit::Conflict, anyhow::Error::msg(gap)).hint(GAP_HINT));
                }
                output.warn(gap)?;
            }
            Delivery::Subscribed(name) if name == names[0] => {
                has_subscribed = true;
                output.note("subscribed; waiting for messages")?;
            }
            Delivery::Message { channel, pattern, payload, .. } => {
                print(output, &channel, pattern.as_deref(), &payload)?;
                count += 1;
            }
            _ => {}
        }
        if Some(count) == arguments.count {
            break;
        }
    }
    Ok(Exit::Ok)
}

fn print(output: &mut Output, channel: &[u8], pattern: Option<&[u8]>, message: &[u8]) -> Result<(), Failure> {
    match output.view {
        View::Json | View::Ndjson => {
            let fields =
                [Some(("channel", channel)), pattern.map(|pattern| ("pattern", pattern)), Some(("message", message))];
            let document: Map<String, Value> = fields.into_iter().flatten().map(json_field).collect();
            render::serialized(&mut output.out, &document)?;
        }
        View::Raw => output.out.write_all(message)?,
        _ => writeln!(output.out, "{}\t{}", escape(channel), escape(message))?,
    }
    Ok(output.out.flush()?)
}

pub(super) fn publish(
    connection: &Connection,
    output: &mut Output,
    channel: &[u8],
    message: Vec<u8>,
) -> Result<Exit, Failure> {
    redis::run(connection, output, &[b"PUBLISH".to_vec(), channel.to_vec(), message])
}
