//! Makes the source refuse writes with NOREPLICAS, by requiring more replicas than it can have.
//!
//! `min-replicas-to-write` changes first and is restored last, so that its value shows whether any setting needs restoring.

use anyhow::anyhow;
use futures_util::future::join_all;
use kvd_client::RedisReply;

use super::address::Address;
use super::connection::{Connection, unexpected};
use super::primaries::Primaries;
use super::reader::number;
use crate::exit::{Exit, Failure};
use crate::run::mirror::Stopped;
use crate::run::mirror::target::{MinReplicas, RedisState};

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

/// Returns whether all primaries refuse writes.
pub(super) async fn is_up(source: &Primaries) -> Result<bool, Stopped> {
    for node in &source.nodes {
        let settings = settings(&mut Connection::open(&node.address).await?).await?;
        if !is_changed(settings) || settings.max_lag_s == 0 {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Fails if the source cannot be fenced. Sets one setting to its current value, to test the permission.
pub(super) async fn require_support(source: &Primaries, connection: &mut Connection) -> Result<MinReplicas, Stopped> {
    if source.is_older_than_redis_7() {
        let error = anyhow!("the source is older than Redis 7, so the cut-over cannot keep its scripts from writing");
        return Err(Stopped::Permanently(Failure::new(Exit::Conflict, error)));
    }

    let settings = settings(connection).await?;
    set(connection, TO_WRITE, settings.to_write).await?;
    Ok(settings)
}

/// Returns the stored settings of a primary from before the fence.
pub(super) fn stored(state: &RedisState, source: &Primaries, primary: &Address) -> Option<MinReplicas> {
    if source.is_cluster() {
        source.urls_of(primary).iter().find_map(|url| state.previous_cluster_settings.get(url)).copied()
    } else {
        state.previous_settings
    }
}

pub(super) fn store(state: &mut RedisState, source: &Primaries, primary: &Address, settings: MinReplicas) {
    if source.is_cluster() {
        state.previous_cluster_settings.insert(primary.to_string(), settings);
    } else {
        state.previous_settings = Some(settings);
    }
}

/// Makes all primaries refuse writes. Redis runs one command at a time, so no write is in flight afterwards.
pub(super) async fn raise(source: &Primaries) -> Result<(), Stopped> {
    let mut connections = Vec::new();
    for node in &source.nodes {
        connections.push(Connection::open(&node.address).await?);
    }

    for connection in &mut connections {
        set(connection, TO_WRITE, FENCE_REPLICAS).await?;
        if get(connection, MAX_LAG).await? == 0 {
            set(connection, MAX_LAG, DEFAULT_MAX_LAG_S).await?;
        }
    }
    Ok(())
}

/// Restores the stored settings of all servers, and removes them from `state`.
pub(super) async fn lift(address: &Address, state: &mut RedisState) -> Result<(), Stopped> {
    if let Some(previous) = state.previous_settings {
        lift_on(address, previous).await?;
        state.previous_settings = None;
    }

    // A member that does not respond must not delay the others.
    let lifting = state.previous_cluster_settings.clone().into_iter().filter_map(|(url, previous)| {
        let member = address.at_url(&url)?;
        Some(async move { (url, lift_on(&member, previous).await) })
    });
    let mut failures = Vec::new();
    for (url, lifted) in join_all(lifting).await {
        match lifted {
            Ok(()) => drop(state.previous_cluster_settings.remove(&url)),
            Err(stopped) => failures.push((url, stopped)),
        }
    }

    // A failed member that a replica has replaced does not keep the cluster from accepting writes.
    for (url, stopped) in failures {
        let source = Primaries::open(address).await?;
        if source.nodes.iter().any(|node| source.urls_of(&node.address).contains(&url)) {
            return Err(stopped);
        }
    }
    Ok(())
}

/// Restores a server's settings, unless a restart or an operator has already replaced the fence.
async fn lift_on(address: &Address, previous: MinReplicas) -> Result<(), Stopped> {
    let connection = &mut Connection::open(address).await?;
    if is_changed(settings(connection).await?) {
        set(connection, MAX_LAG, previous.max_lag_s).await?;
        set(connection, TO_WRITE, previous.to_write).await?;
    }
    Ok(())
}
