//! Parses the reply to INFO.

use std::collections::BTreeMap;

use kvd_client::RedisReply;

use super::connection::{Connection, unexpected};
use crate::escape::escape;
use crate::run::mirror::Stopped;

/// The `name:value` lines of INFO.
pub(super) struct Info(Vec<(String, String)>);

impl Info {
    pub(super) async fn read(connection: &mut Connection, section: &str) -> Result<Info, Stopped> {
        Info::parse(&connection.call(&["INFO", section]).await?)
    }

    pub(super) fn parse(reply: &RedisReply) -> Result<Info, Stopped> {
        let RedisReply::Bytes(text) = reply else { return Err(unexpected("INFO")) };
        let lines = text.split(|byte| *byte == b'\n').map(|line| escape(line.trim_ascii_end()));
        let fields = lines.filter_map(|line| line.split_once(':').map(|(name, value)| (name.into(), value.into())));
        Ok(Info(fields.collect()))
    }

    /// Returns the value of a field, which is empty if the server does not have the field.
    pub(super) fn text(&self, name: &str) -> &str {
        self.0.iter().find(|(found, _)| found == name).map_or("", |(_, value)| value)
    }

    pub(super) fn number(&self, name: &str) -> Option<u64> {
        self.text(name).parse().ok()
    }

    /// Returns the fields whose names start with `prefix`, without that prefix.
    pub(super) fn with_prefix<'a>(&'a self, prefix: &'a str) -> impl Iterator<Item = (&'a str, &'a str)> {
        self.0.iter().filter_map(move |(name, value)| Some((name.strip_prefix(prefix)?, &**value)))
    }

    /// Returns the number of keys in each database that INFO lists with any.
    pub(super) fn keys_by_database(&self) -> BTreeMap<u64, u64> {
        let keys_in =
            |(database, value): (&str, &str)| Some((database.parse().ok()?, part(value, "keys")?.parse().ok()?));
        self.with_prefix("db").filter_map(keys_in).filter(|(_, keys)| *keys > 0).collect()
    }

    /// Returns whether the server reports an ID that changes when it restarts.
    pub(super) fn shows_restarts(&self) -> bool {
        !self.text("run_id").is_empty() || !self.text("master_replid").is_empty()
    }

    /// Returns whether the default sections show no sign of being shortened, so that an unlisted database counts as empty.
    pub(super) fn lists_all_databases(&self) -> bool {
        let has_usual_fields =
            ["run_id", "master_replid", "cluster_enabled"].iter().all(|name| !self.text(name).is_empty());
        has_usual_fields && !self.keys_by_database().is_empty()
    }

    pub(super) fn is_valkey(&self) -> bool {
        !self.text("valkey_version").is_empty()
    }

    pub(super) fn is_kvd(&self) -> bool {
        !self.text("kvd_version").is_empty()
    }

    pub(super) fn major_version(&self) -> Option<u32> {
        self.text("redis_version").split('.').next()?.parse().ok()
    }

    /// Returns whether the server has hashes in an encoding of Redis 8.10 that the RDB decoder lacks.
    pub(super) fn has_hash_templates(&self) -> bool {
        self.number("hash_templates").is_some_and(|templates| templates > 0)
    }
}

/// Returns one part of a value such as `keys=3,expires=0`.
pub(super) fn part<'a>(value: &'a str, name: &str) -> Option<&'a str> {
    value.split(',').find_map(|part| part.strip_prefix(name)?.strip_prefix('='))
}
