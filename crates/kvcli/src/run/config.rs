//! The `config` command. It runs CONFIG GET and CONFIG SET, and translates kvd's names and values to those of Redis.

use std::time::Duration;

use bytesize::ByteSize;
use kvd_client::RedisReply;
use serde_json::{Map, Value};

use super::{Connection, print_document, read, redis};
use crate::escape::escape;
use crate::exit::{Exit, Failure};
use crate::render::Output;

/// A setting that can change while the store runs.
struct Setting {
    name: &'static str,
    redis_name: &'static str,
    kind: Kind,
}

#[derive(Clone, Copy)]
enum Kind {
    Size,
    Policy,
    Duration,
    /// The value is the same in kvd and in Redis.
    Plain,
}

const SETTINGS: [Setting; 5] = [
    Setting { name: "memory.max", redis_name: "maxmemory", kind: Kind::Size },
    Setting { name: "memory.policy", redis_name: "maxmemory-policy", kind: Kind::Policy },
    Setting { name: "resp.notify", redis_name: "notify-keyspace-events", kind: Kind::Plain },
    Setting { name: "slow_log.entries_max", redis_name: "slowlog-max-len", kind: Kind::Plain },
    Setting { name: "slow_log.threshold", redis_name: "slowlog-log-slower-than", kind: Kind::Duration },
];

const POLICIES: [(&str, &str); 3] = [("reject", "noeviction"), ("evict", "allkeys-lfu"), ("volatile", "volatile-lfu")];

const OTHER_SETTINGS: &str = "`kvcli config get` lists the settings that can change; on the server, `kvd config show` lists \
                              all, and `kvd reload` applies changes to kvd.toml";

pub(super) fn get(connection: &Connection, output: &mut Output, name: Option<&str>) -> Result<Exit, Failure> {
    let own: Vec<&Setting> = SETTINGS.iter().filter(|setting| name.is_none_or(|name| setting.matches(name))).collect();
    let patterns = match name {
        Some(pattern) if own.is_empty() => vec![pattern],
        _ => own.iter().map(|setting| setting.redis_name).collect(),
    };

    let reply = run(connection, &[&["CONFIG", "GET"][..], &patterns].concat())?;
    let mut found = Map::new();
    for (redis_name, value) in pairs(&reply) {
        match own.iter().find(|setting| setting.redis_name == redis_name) {
            Some(setting) => found.insert(setting.name.to_owned(), setting.kind.of_redis(value).into()),
            None => found.insert(redis_name, value.into()),
        };
    }

    match name.map(|name| (name, found.get(name).and_then(Value::as_str))) {
        Some((name, _)) if found.is_empty() => Err(unknown(name)),
        Some((_, Some(value))) if !output.view.is_json() => read::print_value(output, format!("{value}\n").as_bytes()),
        _ => print_document(output, Value::Object(found).to_string().as_bytes()),
    }
}

pub(super) fn set(connection: &Connection, output: &mut Output, name: &str, value: &str) -> Result<Exit, Failure> {
    let is_named = |setting: &&Setting| name == setting.name || name.eq_ignore_ascii_case(setting.redis_name);
    let setting = SETTINGS.iter().find(is_named).ok_or_else(|| unknown(name))?;

    // Redis reads 1gb as 1 GiB, so its own units take precedence under its own name.
    let is_redis_size = name != setting.name && !value.to_ascii_lowercase().ends_with("ib");
    let redis_value = match setting.kind {
        Kind::Size if is_redis_size => None,
        Kind::Duration if name != setting.name && value.parse::<i64>().is_ok() => None,
        _ if value == "default" => None,
        kind => kind.to_redis(value)?,
    };
    run(connection, &["CONFIG", "SET", setting.redis_name, redis_value.as_deref().unwrap_or(value)])?;

    if output.view.is_human_readable() {
        output.note("ok")?;
    }
    Ok(Exit::Ok)
}

fn run(connection: &Connection, command: &[&str]) -> Result<RedisReply, Failure> {
    connection.redis(command).map_err(redis::failure)
}

fn pairs(reply: &RedisReply) -> Vec<(String, String)> {
    let text = |reply: &RedisReply| match reply {
        RedisReply::Bytes(bytes) => escape(bytes),
        _ => String::new(),
    };
    let RedisReply::Array(items) = reply else { return Vec::new() };
    items.as_chunks().0.iter().map(|[name, value]| (text(name), text(value))).collect()
}

fn unknown(name: &str) -> Failure {
    Failure::usage(format!("`{}` is not a setting that can change while the store runs", escape(name.as_bytes())))
        .hint(OTHER_SETTINGS)
}

impl Setting {
    /// Returns whether `pattern` is the setting's name, or a pattern such as `memory.*` for its section.
    fn matches(&self, pattern: &str) -> bool {
        let start = pattern.strip_suffix('*').filter(|start| start.contains('.'));
        pattern == self.name || start.is_some_and(|start| self.name.starts_with(start))
    }
}

impl Kind {
    /// Converts a value in kvd's notation. Returns `None` if it needs no conversion.
    fn to_redis(self, value: &str) -> Result<Option<String>, Failure> {
        let expected =
            |what: &str| Failure::usage(format!("expected {what}, or default; found `{}`", escape(value.as_bytes())));

        Ok(Some(match self {
            Kind::Size if value == "none" => "0".to_owned(),
            Kind::Size => {
                let size: ByteSize = value.parse().map_err(|_| expected("a size such as 512MiB, 0 for no limit"))?;
                size.as_u64().to_string()
            }
            Kind::Policy
                if value.starts_with("allkeys-") || value.starts_with("volatile-") || value == "noeviction" =>
            {
                return Ok(None);
            }
            Kind::Policy => {
                let policy = POLICIES.iter().find(|(name, _)| *name == value);
                policy.ok_or_else(|| expected("reject, evict, volatile"))?.1.to_owned()
            }
            Kind::Duration if value == "none" || value == "off" => "-1".to_owned(),
            Kind::Duration => {
                let duration =
                    humantime::parse_duration(value).map_err(|_| expected("a duration such as 10ms, none"))?;
                duration.as_micros().to_string()
            }
            Kind::Plain => return Ok(None),
        }))
    }

    fn of_redis(self, value: String) -> String {
        match self {
            Kind::Policy => {
                POLICIES.iter().find(|(_, redis)| *redis == value).map_or(value, |(name, _)| (*name).to_owned())
            }
            Kind::Duration => match value.parse() {
                Ok(us) => humantime::format_duration(Duration::from_micros(us)).to_string(),
                Err(_) => "none".to_owned(),
            },
            Kind::Size | Kind::Plain => value,
        }
    }
}
