//! Validates ranges and combinations of settings before a server starts. Each error names the source of the offending
//! value.

use std::ops::RangeInclusive;
use std::time::Duration;

use http::uri::Authority;
use kvd_rest::origin::{HostAllowlist, is_origin};
use kvd_types::{KEY_BYTES_CEILING, Partitions};

use super::nodes::member_address_error;
use super::settings::{Cluster, Fsync, MemoryPolicy, Settings, port};
use super::{Address, Advertised, ConfigError, Layers, nodes};

/// The maximum number of worker threads. A higher value is almost certainly a typo.
const WORKERS_MAX: usize = 1024;

/// The maximum number of versions per key. It is limited because every write traverses the versions of its key.
const HISTORY_VERSIONS_MAX: usize = 1_000;

/// The maximum length of the slow log. An entry takes up to 2.5 KB.
pub const SLOW_LOG_ENTRIES_MAX: usize = 10_000;

/// The minimum Lua memory limit. With less memory, an interpreter accepts only short scripts.
const SCRIPT_BYTES_MIN: usize = 4 << 20;

/// The minimum header limit, which is the smallest buffer that the HTTP parser supports.
const HEADER_BYTES_MIN: usize = 8 << 10;

/// The minimum journal growth between snapshots. With less, snapshots would run continuously.
const SNAPSHOT_BYTES_MIN: usize = 1 << 20;

/// The minimum memory limit: enough for an index and a few keys.
pub const MEMORY_BYTES_MIN: usize = 1 << 20;

/// The minimum size of the watch buffer. With a smaller buffer, events could be dropped while they are still being sent
/// to a watcher.
const WATCH_BYTES_MIN: usize = 1 << 20;

/// The maximum for any timeout. It is longer than any client waits, and keeps time arithmetic from overflowing.
const TIMEOUT_MAX: Duration = Duration::from_secs(24 * 60 * 60);

/// The maximum default TTL: 100 years, the same limit as for TTLs from clients.
const TTL_MAX: Duration = Duration::from_secs(36_500 * 24 * 60 * 60);

/// The range of the interval between scheduled backups.
const BACKUP_INTERVALS: RangeInclusive<Duration> = Duration::from_secs(1)..=Duration::from_secs(365 * 24 * 60 * 60);

/// The maximum number of master names. Each change of leader sends subscribers messages for every name.
const SENTINEL_NAMES_MAX: usize = 32;

/// The maximum length of a master name.
const SENTINEL_NAME_BYTES_MAX: usize = 128;

/// A validation error for one setting.
struct Problem {
    key: &'static str,
    text: String,
}

/// Validates the settings and returns the first error. If `is_unfinished` is true, the listen addresses are not
/// checked.
pub(super) fn check(settings: &Settings, layers: &Layers, is_unfinished: bool) -> Result<(), ConfigError> {
    check_counts(settings)
        .and_then(|()| check_memory(settings))
        .and_then(|()| check_timeouts(settings))
        .and_then(|()| check_expiry(settings))
        .and_then(|()| check_backup(settings))
        .and_then(|()| check_sizes_fit(settings, layers))
        .and_then(|()| check_tokens(settings))
        .and_then(|()| check_hosts(settings))
        .and_then(|()| check_origins(settings))
        .and_then(|()| check_cluster(settings))
        .and_then(|()| check_nodes(&settings.cluster))
        .and_then(|()| check_advertise("resp.advertise", &settings.resp.advertise, &settings.resp.listen))
        .and_then(|()| check_advertise("sentinel.advertise", &settings.sentinel.advertise, &settings.sentinel.listen))
        .and_then(|()| check_sentinel_names(&settings.sentinel.names))
        .and_then(|()| if is_unfinished { Ok(()) } else { check_listen(settings) })
        .map_err(|Problem { key, text }| {
            let hint = layers.months_warning(key).map(|warning| format!(". {warning}")).unwrap_or_default();
            ConfigError::new(format!("{key} ({}): {text}{hint}", layers.origin(key)))
        })
}

fn check_counts(settings: &Settings) -> Result<(), Problem> {
    let limits = &settings.limits;
    let counts = [
        ("server.workers", settings.server.workers, 1, WORKERS_MAX),
        ("limits.key_bytes_max", limits.key_bytes_max, 1, KEY_BYTES_CEILING),
        ("limits.value_bytes_max", limits.value_bytes_max, 1, usize::MAX),
        ("limits.batch_items_max", limits.batch_items_max, 1, usize::MAX),
        ("limits.transaction_ops_max", limits.transaction_ops_max, 1, usize::MAX),
        ("limits.transactions_max", limits.transactions_max, 1, usize::MAX),
        ("limits.header_bytes_max", limits.header_bytes_max, HEADER_BYTES_MIN, usize::MAX),
        ("limits.connections_max", limits.connections_max, 1, usize::MAX),
        ("script.memory_max", settings.script.memory_max, SCRIPT_BYTES_MIN, usize::MAX),
        ("slow_log.entries_max", settings.slow_log.entries_max, 0, SLOW_LOG_ENTRIES_MAX),
        ("backup.keep", settings.backup.keep, 1, usize::MAX),
        ("history.versions", settings.history.versions, 0, HISTORY_VERSIONS_MAX),
        ("watch.retain_bytes", settings.watch.retain_bytes, WATCH_BYTES_MIN, usize::MAX),
        ("storage.snapshot_journal_bytes", settings.storage.snapshot_journal_bytes, SNAPSHOT_BYTES_MIN, usize::MAX),
    ];

    for (key, value, min, max) in counts {
        if value < min {
            return Err(Problem { key, text: format!("expected at least {min}, found {value}") });
        }
        if value > max {
            return Err(Problem { key, text: format!("expected at most {max}, found {value}") });
        }
    }
    Ok(())
}

/// Checks that the memory limit is large enough, and that eviction is enabled only together with a limit.
fn check_memory(settings: &Settings) -> Result<(), Problem> {
    match (settings.memory.max, settings.memory.policy) {
        (Some(max), _) if max < MEMORY_BYTES_MIN => {
            let text = format!("expected at least {MEMORY_BYTES_MIN}, found {max}");
            Err(Problem { key: "memory.max", text })
        }
        (None, MemoryPolicy::Evict | MemoryPolicy::Volatile) => {
            let text = "eviction requires a memory limit; set one with --max-memory or memory.max".to_owned();
            Err(Problem { key: "memory.policy", text })
        }
        _ => Ok(()),
    }
}

fn check_timeouts(settings: &Settings) -> Result<(), Problem> {
    let limits = &settings.limits;
    let timeouts = [
        ("server.stop_timeout", settings.server.stop_timeout),
        ("script.time_max", settings.script.time_max),
        ("storage.interval", settings.storage.interval),
        ("storage.snapshot_interval", settings.storage.snapshot_interval),
        ("limits.transaction_idle_timeout", limits.transaction_idle_timeout),
        ("limits.transaction_age_max", limits.transaction_age_max),
        ("limits.header_timeout", limits.header_timeout),
        ("limits.body_idle_timeout", limits.body_idle_timeout),
        ("limits.keep_alive_timeout", limits.keep_alive_timeout),
    ];

    match timeouts.into_iter().find(|(_, timeout)| timeout.is_zero() || *timeout > TIMEOUT_MAX) {
        Some((key, _)) => Err(Problem { key, text: "expected a duration above 0 and at most 24h".to_owned() }),
        None => Ok(()),
    }
}

fn check_backup(settings: &Settings) -> Result<(), Problem> {
    if !BACKUP_INTERVALS.contains(&settings.backup.every) {
        return Err(Problem { key: "backup.every", text: "expected a duration from 1s to 365d".to_owned() });
    }

    let Some(to) = settings.backup.to.as_ref().map(|to| to.to_string_lossy()) else { return Ok(()) };
    let is_valid = match to.strip_prefix("s3://") {
        // Credentials in the location would appear in the list of settings.
        Some(path) => path.split('/').next().is_some_and(|bucket| !bucket.is_empty() && !bucket.contains([':', '@'])),
        None => !to.is_empty() && !to.starts_with("s3:") && !to.contains("://"),
    };
    let text = "expected a directory or s3://BUCKET/PREFIX, without a port or credentials";
    if is_valid { Ok(()) } else { Err(Problem { key: "backup.to", text: text.to_owned() }) }
}

fn check_expiry(settings: &Settings) -> Result<(), Problem> {
    match settings.expiry.default_ttl {
        Some(ttl) if ttl < Duration::from_millis(1) || ttl > TTL_MAX => {
            let text = "expected a TTL from 1ms to 36500d, or \"none\" for no expiry".to_owned();
            Err(Problem { key: "expiry.default_ttl", text })
        }
        _ => Ok(()),
    }
}

/// Checks that a value fits in a batch, and that a batch fits in the total limits for request bodies and for
/// transactions.
fn check_sizes_fit(settings: &Settings, layers: &Layers) -> Result<(), Problem> {
    let limits = &settings.limits;
    let value = ("limits.value_bytes_max", limits.value_bytes_max);
    let batch = ("limits.batch_bytes_max", limits.batch_bytes_max);
    let inbound = ("limits.inbound_bytes_max", limits.inbound_bytes_max);
    let transactions = ("limits.transactions_bytes_max", limits.transactions_bytes_max);

    for ((key, bytes), (outer, outer_bytes)) in [(value, batch), (batch, inbound), (batch, transactions)] {
        if bytes > outer_bytes {
            let origin = layers.origin(outer);
            let text = format!("{bytes} bytes exceeds {outer} ({origin}), which is {outer_bytes}");
            return Err(Problem { key, text });
        }
    }
    Ok(())
}

fn check_tokens(Settings { security, .. }: &Settings) -> Result<(), Problem> {
    if security.is_auth_disabled() && security.admin_token_file.is_some() {
        let text = "\"none\" turns authentication off, but security.admin_token_file turns it on: remove one of the two settings";
        return Err(Problem { key: "security.tokens", text: text.to_owned() });
    }
    Ok(())
}

fn check_hosts(settings: &Settings) -> Result<(), Problem> {
    // Accept only a bare host, without a scheme, user or port.
    let is_host = |host: &&String| host.parse::<Authority>().is_ok_and(|authority| authority.host() == host.as_str());
    match settings.http.allowed_hosts.iter().find(|host| !is_host(host) || HostAllowlist::new([host]).is_err()) {
        Some(host) => Err(Problem {
            key: "http.allowed_hosts",
            text: format!(
                "expected a host name without a port, such as kv.example.com or *.example.com, found {host:?}"
            ),
        }),
        None => Ok(()),
    }
}

fn check_origins(settings: &Settings) -> Result<(), Problem> {
    let Some(origin) = settings.http.allowed_origins.iter().find(|origin| !is_origin(origin)) else { return Ok(()) };
    let text = format!(
        "expected an origin such as https://app.example.com or http://localhost:5173, without a path, a wildcard or a \
         default port, found {origin:?}"
    );
    Err(Problem { key: "http.allowed_origins", text })
}

/// Validates the member addresses and the election timeout, and rejects in-memory mode for cluster members.
fn check_cluster(Settings { storage, cluster, .. }: &Settings) -> Result<(), Problem> {
    let configured = cluster.address.iter().map(|address| ("cluster.address", address));
    let mut addresses = configured.chain(cluster.join.iter().map(|address| ("cluster.join", address)));
    if let Some((key, text)) = addresses.find_map(|(key, address)| Some((key, member_address_error(address)?))) {
        return Err(Problem { key, text });
    }

    // The upper bound lets an election, which can take 1.4 times the election timeout, finish within the 10 s that
    // requests wait for a leader.
    if !(Duration::from_millis(200)..=Duration::from_secs(5)).contains(&cluster.election_timeout) {
        let text = format!("expected 200ms to 5s, found {}", humantime::format_duration(cluster.election_timeout));
        return Err(Problem { key: "cluster.election_timeout", text });
    }

    if storage.in_memory && (cluster.address.is_some() || !cluster.join.is_empty() || !cluster.nodes.is_empty()) {
        let text = "a cluster member must persist its Raft votes and data on disk; remove --in-memory";
        return Err(Problem { key: "storage.in_memory", text: text.to_owned() });
    }
    Ok(())
}

/// Validates the settings with which nodes form a cluster.
fn check_nodes(cluster: &Cluster) -> Result<(), Problem> {
    let fail = |key, text: &str| Err(Problem { key, text: text.to_owned() });
    let nodes = nodes::expand(&cluster.nodes).map_err(|text| Problem { key: "cluster.nodes", text })?;
    if !nodes.is_empty() && !cluster.join.is_empty() {
        return fail(
            "cluster.join",
            "a node with --nodes (cluster.nodes) finds the cluster by itself: remove --join (cluster.join)",
        );
    }

    let has_one_port = nodes.iter().all(|node| port(node) == port(&nodes[0]));
    if !has_one_port && cluster.listen.is_none() && cluster.address.is_none() {
        return fail("cluster.nodes", "the nodes have different ports, so set this node's port with cluster.listen");
    }
    let has_port = |listen: &String| {
        listen.parse::<Authority>().is_ok_and(|listen| listen.port_u16().is_some_and(|port| port > 0))
    };
    if !cluster.listen.iter().all(has_port) {
        return fail("cluster.listen", "expected HOST:PORT, such as 0.0.0.0:7490");
    }

    if cluster.partitions != 0 && Partitions::new(cluster.partitions).is_none() {
        return fail("cluster.partitions", &format!("expected a number from 2 to {}, or 0 for none", Partitions::MAX));
    }
    for (key, zone) in [("cluster.zone", &cluster.zone), ("cluster.leader_zone", &cluster.leader_zone)] {
        if zone.len() > 63 || !zone.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte)) {
            return fail(key, "expected up to 63 letters, digits, dots, dashes and underscores");
        }
    }
    Ok(())
}

/// Checks that the setting `key` has at most one address for plain connections and one for TLS, and that each has a listener.
fn check_advertise(key: &'static str, advertise: &[Advertised], listen: &[Address]) -> Result<(), Problem> {
    let listen_key = key.replace("advertise", "listen");
    for (is_tls, kind) in [(false, "plain"), (true, "TLS")] {
        let is_served =
            listen.iter().any(|address| address.tcp().is_some() && matches!(address, Address::Tls(_)) == is_tls);
        let text = match advertise.iter().filter(|address| address.is_tls == is_tls).collect::<Vec<_>>()[..] {
            [first, second, ..] => {
                format!("expected at most one {kind} address, found {first} and {second}: remove one")
            }
            [first] if !is_served && !listen.is_empty() => format!(
                "{first} is for {kind} connections, but {listen_key} has no {kind} TCP address: use the prefix tls: in \
                 both settings or in neither"
            ),
            _ => continue,
        };
        return Err(Problem { key, text });
    }
    Ok(())
}

fn check_sentinel_names(names: &[String]) -> Result<(), Problem> {
    let fail = |text| Err(Problem { key: "sentinel.names", text });
    if !(1..=SENTINEL_NAMES_MAX).contains(&names.len()) {
        return fail(format!("expected 1 to {SENTINEL_NAMES_MAX} names, found {}", names.len()));
    }

    for (index, name) in names.iter().enumerate() {
        // Messages separate their fields with spaces, and INFO separates its fields with commas.
        let is_printable = name.bytes().all(|byte| byte.is_ascii_graphic() && byte != b',');
        if !is_printable || !(1..=SENTINEL_NAME_BYTES_MAX).contains(&name.len()) {
            return fail(format!(
                "expected a name of 1 to {SENTINEL_NAME_BYTES_MAX} ASCII characters without spaces or commas, found {name:?}"
            ));
        }
        if names[..index].contains(name) {
            return fail(format!("{name} is listed twice"));
        }
    }
    Ok(())
}

/// Checks that Sentinel clients can use the Sentinel listeners and the addresses that those listeners report.
fn check_sentinel_listen(settings: &Settings) -> Result<(), Problem> {
    let Settings { sentinel, resp, security, cluster, .. } = settings;
    let fail = |key, text: &str| Err(Problem { key, text: text.to_owned() });
    if !sentinel.is_enabled() {
        return Ok(());
    }

    if resp.listen.iter().all(|address| address.tcp().is_none()) {
        return fail("sentinel.listen", "there is no Redis address to report: give --resp (resp.listen) a TCP address");
    }
    if cluster.redirect {
        return fail(
            "sentinel.listen",
            "Sentinel clients cannot follow redirects: turn off cluster.redirect or sentinel.listen",
        );
    }
    if sentinel.auth && !security.has_tokens() {
        return fail(
            "sentinel.auth",
            "the server has no tokens: `kvd token create NAME --admin` creates one and prints the settings to add",
        );
    }

    for address in &sentinel.listen {
        let problem = match address {
            Address::Unix(_) => Some("is a Unix socket: expected HOST:PORT or tls:HOST:PORT"),
            _ if sentinel.auth => missing_security(address, settings),
            // The listener serves no data, so it may be public without tokens.
            _ => missing_certificate(address, settings),
        };
        if let Some(text) = problem {
            return fail("sentinel.listen", &format!("{address} {text}"));
        }
    }
    Ok(())
}

fn check_listen(settings: &Settings) -> Result<(), Problem> {
    if settings.server.listen.is_empty() {
        return Err(Problem { key: "server.listen", text: "expected at least one address".to_owned() });
    }

    let rest = settings.server.listen.iter().map(|address| ("server.listen", address));
    let resp = settings.resp.listen.iter().map(|address| ("resp.listen", address));
    for (key, address) in rest.chain(resp) {
        if let Some(text) = missing_security(address, settings) {
            return Err(Problem { key, text: format!("{address} {text}") });
        }
    }
    check_sentinel_listen(settings)
}

/// Returns an error message if `address` uses TLS, but no certificate is configured.
fn missing_certificate(address: &Address, Settings { tls, .. }: &Settings) -> Option<&'static str> {
    let is_missing = matches!(address, Address::Tls(_)) && (tls.cert.is_none() || tls.key.is_none());
    is_missing.then_some(
        "requires tls.cert and tls.key: `kvd cert new DIR --host NAME` creates them and prints the settings to add",
    )
}

/// Returns an error message if serving `address` requires authentication or TLS settings that are missing.
fn missing_security(address: &Address, settings: &Settings) -> Option<&'static str> {
    let Settings { security, tls, .. } = settings;
    let is_tls = matches!(address, Address::Tls(_));
    if let Some(text) = missing_certificate(address, settings) {
        return Some(text);
    }

    // Unix sockets are protected by their file mode. IPv4-mapped addresses are treated as IPv4.
    let is_public = address.tcp().is_some_and(|address| !address.ip().to_canonical().is_loopback());
    if !is_public || security.insecure_no_auth {
        return None;
    }

    let requires_auth = security.has_tokens() || is_tls && tls.client_ca.is_some();
    match (requires_auth, is_tls || security.insecure_no_tls) {
        (true, true) => None,
        (false, _) => Some(
            "is reachable from other machines, so anyone who connects could read and change all data: require \
             tokens (`kvd token create NAME --admin` creates one and prints the settings to add), listen on \
             127.0.0.1, or accept the risk with --set security.insecure_no_auth=true",
        ),
        (true, false) => Some(
            "is reachable from other machines, so tokens would cross the network unencrypted: prefix the address \
             with tls:, or set security.insecure_no_tls = true if a proxy terminates TLS",
        ),
    }
}

/// Returns the startup warnings about insecure or ignored settings.
pub(super) fn warnings(settings: &Settings) -> Vec<String> {
    let Settings { server, resp, security, tls, cluster, storage, .. } = settings;
    let addresses = server.listen.iter().chain(&resp.listen);
    let public = addresses.filter(|address| address.tcp().is_some_and(|ip| !ip.ip().to_canonical().is_loopback()));
    let warning = |address: &Address| {
        let is_tls = matches!(address, Address::Tls(_));
        if !(security.has_tokens() || is_tls && tls.client_ca.is_some()) {
            return Some(format!(
                "security.insecure_no_auth: anyone who can reach {address} can read and change all data"
            ));
        }
        let text = "without TLS anyone on the network path can read keys, values and tokens";
        (!is_tls).then(|| format!("{address} is reachable from other machines, and {text}"))
    };

    let is_ignored = cluster.address.is_some() && storage.fsync != Fsync::default();
    let ignored = is_ignored.then(|| {
        let text = "storage.fsync is ignored in a cluster: a write is acknowledged once a quorum has it on disk";
        text.to_owned()
    });
    public.filter_map(warning).chain(ignored).collect()
}
