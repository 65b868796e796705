//! Translates the flags of redis-server for a hint. The manual has the same table, in docs/from-redis.md.

/// The flags, and the advice for them. `VALUE` stands for the flag's value.
const FLAGS: &[(&[&str], &str)] = &[
    (&["bind"], "to serve Redis clients, use `--resp HOST:PORT`"),
    (&["unixsocket"], "use `--resp unix:VALUE`"),
    (&["tls-port"], "use `--resp tls:HOST:VALUE`, with the settings tls.cert and tls.key"),
    (&["tls-cert-file"], "use `--set tls.cert=VALUE`"),
    (&["tls-key-file"], "use `--set tls.key=VALUE`"),
    (&["tls-ca-cert-file"], "use `--set tls.client_ca=VALUE`"),
    (&["requirepass", "user", "aclfile", "rename-command"], PASSWORDS),
    (&["dir"], "use `--data-dir VALUE`"),
    (&["appendfsync"], "use `--fsync VALUE`"),
    (&["appendonly"], "kvd has a journal by default; to keep no data on disk, use `--in-memory`"),
    (
        &["save", "auto-aof-rewrite-percentage", "auto-aof-rewrite-min-size"],
        "omit the flag: kvd takes snapshots as needed",
    ),
    (&["maxmemory"], "use `--max-memory VALUE`"),
    (&["maxmemory-policy"], "use `--set memory.policy=VALUE`, together with --max-memory"),
    (&["maxclients"], "use `--set limits.connections_max=VALUE`"),
    (&["proto-max-bulk-len"], "use `--set limits.value_bytes_max=VALUE`"),
    (&["notify-keyspace-events"], "use `--set resp.notify=VALUE`"),
    (&["busy-reply-threshold", "lua-time-limit"], "use `--set script.time_max=VALUEms`"),
    (&["slowlog-log-slower-than"], "use `--set slow_log.threshold=VALUE`"),
    (&["slowlog-max-len"], "use `--set slow_log.entries_max=VALUE`"),
    (&["io-threads"], "use `--workers VALUE`"),
    (&["replicaof", "slaveof"], "to add a member to a cluster, use `--cluster HOST:PORT --join HOST:PORT`"),
    (&["databases"], "omit the flag: kvd always has 16 databases"),
    (&["daemonize"], "`kvd start` runs the server in the background"),
];

const PASSWORDS: &str = "kvd has tokens instead of passwords: `kvd token create NAME --admin` creates one, and `kvd token \
                         import --redis FILE` keeps the passwords of a redis.conf";

/// Returns the advice for a flag of redis-server, which is given without its dashes.
pub(crate) fn advice(flag: &str, value: Option<&str>) -> Option<String> {
    let (_, advice) = FLAGS.iter().find(|(flags, _)| flags.contains(&flag))?;
    let Some(value) = value else { return Some((*advice).to_owned()) };

    let value = match (flag, value) {
        ("maxmemory-policy", "noeviction") => "reject".to_owned(),
        ("maxmemory-policy", policy) if policy.starts_with("allkeys-") => "evict".to_owned(),
        ("maxmemory-policy", policy) if policy.starts_with("volatile-") => "volatile".to_owned(),
        ("appendfsync", "everysec") => "interval".to_owned(),
        ("appendfsync", "no") => "off".to_owned(),
        ("slowlog-log-slower-than", us) => {
            us.parse::<u64>().map_or("none".to_owned(), |us| format!("{}ms", us.div_ceil(1_000)))
        }
        _ => value.to_owned(),
    };
    Some(advice.replace("VALUE", &value))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_setting_in_the_manual_has_advice() {
        let manual = include_str!("../../../docs/from-redis.md");
        let (_, table) = manual.split_once("| redis.conf |").unwrap();
        let rows = table.lines().skip(2).take_while(|line| line.starts_with('|'));

        for row in rows {
            let first_name = row.split(['`', ' ']).nth(2).unwrap();
            assert!(advice(first_name, None).is_some(), "{row}");
        }
    }
}
