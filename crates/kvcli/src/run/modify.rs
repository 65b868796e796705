//! The `incr`, `append`, `ttl`, `expire` and `persist` commands.

use std::slice;
use std::time::Duration;

use kvd_client::Key;
use kvd_rest::body::{Format, Message};

use super::{Connection, ScalarResult, selection};
use crate::exit::{Exit, Failure};
use crate::flags::ManyKeys;
use crate::render::{self, Output};

pub(super) fn increment(client: &Connection, output: &mut Output, key: &Key<'_>, by: i64) -> Result<Exit, Failure> {
    let answer = client.increment(key, by)?;
    let sum = answer.value.to_string();
    let document = answer.encode(Format::Json, false);
    ScalarResult { key, title: "value", human: sum.clone(), plain: sum, document }.print(output)
}

pub(super) fn append(client: &Connection, output: &mut Output, key: &Key<'_>, value: Vec<u8>) -> Result<Exit, Failure> {
    let size = client.append(key, value)?;
    let document = render::key_with(key, "size", size.into())?;
    ScalarResult { key, title: "size", human: size.to_string(), plain: size.to_string(), document }.print(output)
}

pub(super) fn ttl(client: &Connection, output: &mut Output, key: &Key<'_>) -> Result<Exit, Failure> {
    let Some(answer) = client.ttl(key)? else { return missing(output, key) };
    let (human, plain) = match answer.ttl_ms {
        Some(ms) => (render::duration_ms(ms), ms.to_string()),
        None => ("never".to_owned(), "none".to_owned()),
    };
    let document = answer.encode(Format::Json, false);
    ScalarResult { key, title: "expires in", human, plain, document }.print(output)
}

pub(super) fn expire(
    client: &Connection,
    output: &mut Output,
    key: &Key<'_>,
    ms: u64,
    many: &ManyKeys,
) -> Result<Exit, Failure> {
    if many.dry_run {
        return selection::dry_run_keys(client, output, slice::from_ref(key));
    }

    let found = client.expire(key, Duration::from_millis(ms))?;
    done(output, key, found, &format!("ok: expires in {}", render::duration_ms(ms)))
}

pub(super) fn persist(
    client: &Connection,
    output: &mut Output,
    key: &Key<'_>,
    many: &ManyKeys,
) -> Result<Exit, Failure> {
    if many.dry_run {
        return selection::dry_run_keys(client, output, slice::from_ref(key));
    }

    let found = client.persist(key)?;
    done(output, key, found, "ok: the key does not expire")
}

/// Prints the outcome of a command whose only result is whether the key exists.
fn done(output: &mut Output, key: &Key<'_>, found: bool, message: &str) -> Result<Exit, Failure> {
    if !found {
        return missing(output, key);
    }
    if output.view.is_json() {
        output.json(&render::key_with(key, "found", true.into())?)?;
    } else if output.view.is_human_readable() {
        output.note(message)?;
    }
    Ok(Exit::Ok)
}

pub(super) fn missing(output: &mut Output, key: &Key<'_>) -> Result<Exit, Failure> {
    if output.view.is_json() {
        output.json(&render::key_with(key, "found", false.into())?)?;
    }
    selection::report_missing(output, &[key])
}
