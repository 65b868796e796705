//! Makes the source refuse writes with NOREPLICAS, by requiring more replicas than it can have.
//!
//! `min-replicas-to-write` changes first and is restored last, so that its value shows whether any setting needs restoring.

use anyhow::anyhow;
use kvd_client::RedisReply;

use super::connection::{Connection, unexpected};
use super::reader::number;
use super::source::Info;
use crate::exit::{Exit, Failure};
use crate::run::mirror::Stopped;
use crate::run::mirror::target::MinReplicas;

const TO_WRITE: &str = "min-replicas-to-write";
const MAX_LAG: &str = "min-replicas-max-lag";

const FENCE_REPLICAS: u64 = 999;

/// Redis's default. A lag of 0 would turn the requirement off.
const DEFAULT_MAX_LAG_S: u64 = 10;

async fn get(connection: &mut Connection, name: &str) -> Result<u64, Stopped> {
    if let RedisReply::Array(pair) = connection.call(&["CONFIG", "GET", name]).await?
        && let [_, RedisReply::Bytes(value)] = &pair[..]
        && let Some(value) = number(value)
    {
        return Ok(value);
    }
    Err(unexpected("CONFIG GET"))
}

async fn set(connection: &mut Connection, name: &str, value: u64) -> Result<(), Stopped> {
    connection.call(&["CONFIG", "SET", name, &value.to_string()]).await.map(drop)
}

pub(super) async fn settings(connection: &mut Connection) -> Result<MinReplicas, Stopped> {
    Ok(MinReplicas { to_write: get(connection, TO_WRITE).await?, max_lag_s: get(connection, MAX_LAG).await? })
}

/// Returns whether a cut-over has changed the settings.
pub(super) fn is_changed(settings: MinReplicas) -> bool {
    settings.to_write == FENCE_REPLICAS
}

/// Returns whether the source refuses writes.
pub(super) async fn is_up(connection: &mut Connection) -> Result<bool, Stopped> {
    let settings = settings(connection).await?;
    Ok(is_changed(settings) && settings.max_lag_s > 0)
}

/// Returns whether scripts can write despite the fence, as they can before Redis 7.
pub(super) fn is_bypassed_by_scripts(info: &Info) -> bool {
    let major_version = info.text("redis_version").split('.').next().and_then(|digits| digits.parse::<u32>().ok());
    major_version.is_some_and(|version| version < 7)
}

/// Fails if the source cannot be fenced. Sets one setting to its current value, to test the permission.
pub(super) async fn require_support(connection: &mut Connection) -> Result<MinReplicas, Stopped> {
    if is_bypassed_by_scripts(&Info::read(connection, "server").await?) {
        let error = anyhow!("the source is older than Redis 7, so the cut-over cannot keep its scripts from writing");
        return Err(Stopped::Permanently(Failure::new(Exit::Conflict, error)));
    }

    let settings = settings(connection).await?;
    set(connection, TO_WRITE, settings.to_write).await?;
    Ok(settings)
}

/// Makes the source refuse writes. Redis runs one command at a time, so no write is in flight afterwards.
pub(super) async fn raise(connection: &mut Connection, previous: MinReplicas) -> Result<(), Stopped> {
    set(connection, TO_WRITE, FENCE_REPLICAS).await?;
    if previous.max_lag_s == 0 {
        set(connection, MAX_LAG, DEFAULT_MAX_LAG_S).await?;
    }
    Ok(())
}

/// Restores the settings, unless a restart or an operator has already replaced the fence.
pub(super) async fn lift(connection: &mut Connection, previous: MinReplicas) -> Result<(), Stopped> {
    if is_changed(settings(connection).await?) {
        set(connection, MAX_LAG, previous.max_lag_s).await?;
        set(connection, TO_WRITE, previous.to_write).await?;
    }
    Ok(())
}
