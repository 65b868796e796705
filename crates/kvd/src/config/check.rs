//! What settings must be true together before a server may start with them. Knows nothing of how they were read; an
//! error says who set each of the keys it names.

use std::net::IpAddr;
use std::time::Duration;

use http::uri::Authority;
use kvd_types::KEY_BYTES_CEILING;
use kvd_wire::rest::origin::Access;

use super::settings::{Fsync, MemoryPolicy, Settings};
use super::{Address, ConfigError, Layers};

/// More threads than any machine this version is meant for; a number above is a typing mistake.
const WORKERS_MAX: usize = 1024;

/// Every write walks over the versions of its key; who wants more of them wants a log.
const HISTORY_VERSIONS_MAX: usize = 1_000;

/// With less memory, an interpreter takes only short scripts.
const SCRIPT_BYTES_MIN: usize = 4 << 20;

/// The HTTP parser's smallest buffer.
const HEADER_BYTES_MIN: usize = 8 << 10;

/// Below it snapshots would follow each other without a pause.
const SNAPSHOT_BYTES_MIN: usize = 1 << 20;

/// Room for an index, and for some keys.
pub(crate) const MEMORY_BYTES_MIN: usize = 1 << 20;

/// Below it watches would lose their place while they are being written to.
const WATCH_BYTES_MIN: usize = 1 << 20;

/// Longer than any client waits. Keeps clocks' arithmetic far from its end.
const TIMEOUT_MAX: Duration = Duration::from_secs(24 * 60 * 60);

/// A hundred years, as a time to live that a client gives.
const TTL_MAX: Duration = Duration::from_secs(36_500 * 24 * 60 * 60);

/// What is wrong with a key.
struct Problem {
    key: &'static str,
    text: String,
}

/// Refuses the first setting that can't work, alone or beside another.
pub(super) fn check(settings: &Settings, layers: &Layers, is_unfinished: bool) -> Result<(), ConfigError> {
    check_counts(settings)
        .and_then(|()| check_memory(settings))
        .and_then(|()| check_timeouts(settings))
        .and_then(|()| check_expiry(settings))
        .and_then(|()| check_sizes_fit(settings, layers))
        .and_then(|()| check_hosts(settings))
        .and_then(|()| check_cluster(settings))
        .and_then(|()| check_advertise(settings))
        .and_then(|()| if is_unfinished { Ok(()) } else { check_listen(settings) })
        .map_err(|Problem { key, text }| ConfigError::new(format!("{key} ({}): {text}", layers.origin(key))))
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
        ("history.versions", settings.history.versions, 0, HISTORY_VERSIONS_MAX),
        ("watch.retain_bytes", settings.watch.retain_bytes, WATCH_BYTES_MIN, usize::MAX),
        ("storage.snapshot_journal_bytes", settings.storage.snapshot_journal_bytes, SNAPSHOT_BYTES_MIN, usize::MAX),
    ];
    for (key, value, min, max) in counts {
        if value < min {
            return Err(Problem { key, text: format!("{value} is too small, the least is {min}") });
        }
        if value > max {
            return Err(Problem { key, text: format!("{value} is too large, the most is {max}") });
        }
    }
    Ok(())
}

/// A limit must be one that a store can keep, and a policy without a limit says nothing.
fn check_memory(settings: &Settings) -> Result<(), Problem> {
    match (settings.memory.max, settings.memory.policy) {
        (Some(max), _) if max < MEMORY_BYTES_MIN => {
            let text = format!("{max} is too small, the least is {MEMORY_BYTES_MIN}");
            Err(Problem { key: "memory.max", text })
        }
        (None, MemoryPolicy::Evict) => {
            let text = "nothing is evicted without a limit; give one with --max-memory, or memory.max".to_owned();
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
        Some((key, _)) => Err(Problem { key, text: "a time is more than 0 and at most 24h here".to_owned() }),
        None => Ok(()),
    }
}

fn check_expiry(settings: &Settings) -> Result<(), Problem> {
    match settings.expiry.default_ttl {
        Some(ttl) if ttl < Duration::from_millis(1) || ttl > TTL_MAX => {
            let text = "a time to live is at least 1ms and at most 36500d; \"none\" keeps values for ever".to_owned();
            Err(Problem { key: "expiry.default_ttl", text })
        }
        _ => Ok(()),
    }
}

/// A value must fit into a batch, and a batch into the memory for all bodies, and into that for all transactions.
fn check_sizes_fit(settings: &Settings, layers: &Layers) -> Result<(), Problem> {
    let limits = &settings.limits;
    let value = ("limits.value_bytes_max", limits.value_bytes_max);
    let batch = ("limits.batch_bytes_max", limits.batch_bytes_max);
    let inbound = ("limits.inbound_bytes_max", limits.inbound_bytes_max);
    let transactions = ("limits.transactions_bytes_max", limits.transactions_bytes_max);
    for ((key, bytes), (outer, outer_bytes)) in [(value, batch), (batch, inbound), (batch, transactions)] {
        if bytes > outer_bytes {
            let origin = layers.origin(outer);
            let text = format!("{bytes} bytes don't fit into {outer} ({origin}), which is {outer_bytes}");
            return Err(Problem { key, text });
        }
    }
    Ok(())
}

fn check_hosts(settings: &Settings) -> Result<(), Problem> {
    // No scheme, no user, no port.
    let is_host = |host: &&String| host.parse::<Authority>().is_ok_and(|authority| authority.host() == host.as_str());
    match settings.http.allowed_hosts.iter().find(|host| !is_host(host) || Access::new([host]).is_err()) {
        Some(host) => Err(Problem {
            key: "http.allowed_hosts",
            text: format!(
                "expected a host name without a port, such as kv.example.com or *.example.com, found {host:?}"
            ),
        }),
        None => Ok(()),
    }
}

/// Why other members can't reach one by this text; none if they can.
pub(crate) fn no_member(address: &str) -> Option<String> {
    let authority = address.parse::<Authority>().ok();
    let is_one = authority.is_some_and(|authority| {
        let everywhere = authority.host().trim_matches(['[', ']']).parse().is_ok_and(|ip: IpAddr| ip.is_unspecified());
        !authority.host().is_empty() && !everywhere && authority.port_u16().is_some_and(|port| port > 0)
    });
    let advice = "write HOST:PORT as the others reach it, such as 10.0.0.1:7490";
    (!is_one).then(|| format!("{address:?} is no address of a member; {advice}"))
}

/// A member is reached by others, and remembers how it has voted.
fn check_cluster(Settings { storage, cluster, .. }: &Settings) -> Result<(), Problem> {
    let own = cluster.address.iter().map(|address| ("cluster.address", address));
    let mut addresses = own.chain(cluster.join.iter().map(|address| ("cluster.join", address)));
    if let Some((key, text)) = addresses.find_map(|(key, address)| Some((key, no_member(address)?))) {
        return Err(Problem { key, text });
    }
    // Requests wait 10 s for a leader, and an election can take 1.4 timeouts.
    if !(Duration::from_millis(200)..=Duration::from_secs(5)).contains(&cluster.election_timeout) {
        let text = format!("expected 200ms to 5s, found {}", humantime::format_duration(cluster.election_timeout));
        return Err(Problem { key: "cluster.election_timeout", text });
    }
    if storage.in_memory && (cluster.address.is_some() || !cluster.join.is_empty()) {
        let text = "a member of a cluster keeps its data on disk, so that it remembers how it has voted; leave out --in-memory";
        return Err(Problem { key: "storage.in_memory", text: text.to_owned() });
    }
    Ok(())
}

fn check_advertise(Settings { resp, .. }: &Settings) -> Result<(), Problem> {
    for (is_tls, kind) in [(false, "plain"), (true, "TLS")] {
        let is_served = resp.listen.iter().any(|one| one.tcp().is_some() && matches!(one, Address::Tls(_)) == is_tls);
        let text = match resp.advertise.iter().filter(|one| one.is_tls == is_tls).collect::<Vec<_>>()[..] {
            [one, other, ..] => format!("expected at most one {kind} address, found {one} and {other}: remove one"),
            [one] if !is_served && !resp.listen.is_empty() => format!(
                "{one} is for {kind} connections, but resp.listen has no {kind} TCP address: use the prefix tls: in both \
                 settings or in neither"
            ),
            _ => continue,
        };
        return Err(Problem { key: "resp.advertise", text });
    }
    Ok(())
}

fn check_listen(settings: &Settings) -> Result<(), Problem> {
    if settings.server.listen.is_empty() {
        return Err(Problem { key: "server.listen", text: "there must be at least one address".to_owned() });
    }
    let (rest, resp) = (&settings.server.listen, &settings.resp.listen);
    let addresses = rest.iter().map(|address| ("server.listen", address));
    let addresses = addresses.chain(resp.iter().map(|address| ("resp.listen", address)));
    for (key, address) in addresses {
        if let Some(text) = lacks(address, settings) {
            return Err(Problem { key, text: format!("{address} {text}") });
        }
    }
    Ok(())
}

/// What an address needs, and how to get it; none if it can be served.
fn lacks(address: &Address, Settings { security, tls, .. }: &Settings) -> Option<&'static str> {
    let is_tls = matches!(address, Address::Tls(_));
    if is_tls && (tls.cert.is_none() || tls.key.is_none()) {
        return Some("needs tls.cert and tls.key: `kvd cert new DIR --host NAME` makes them, and says what to write");
    }
    // Who may use a Unix socket, its mode says. Mapped IPv4 addresses count as what they stand for.
    let is_public = address.tcp().is_some_and(|address| !address.ip().to_canonical().is_loopback());
    if !is_public || security.insecure_no_auth {
        return None;
    }
    let is_asked = security.tokens.is_some() || is_tls && tls.client_ca.is_some();
    match (is_asked, is_tls || security.insecure_no_tls) {
        (true, true) => None,
        (false, _) => Some(
            "can be reached from other machines, and everyone who connects could read and change everything: have the server \
             ask for tokens (`kvd token create NAME --admin` makes the first, and says what to write), listen on 127.0.0.1, or \
             allow it with --set security.insecure_no_auth=true",
        ),
        (true, false) => Some(
            "can be reached from other machines, and would be sent secrets that others can read on the way: write tls: before \
             it, or set security.insecure_no_tls = true if a proxy before it has TLS",
        ),
    }
}

/// What an operator has allowed, and should be reminded of at each start.
pub(super) fn warnings(settings: &Settings) -> Vec<String> {
    let Settings { server, resp, security, tls, cluster, storage, .. } = settings;
    let addresses = server.listen.iter().chain(&resp.listen);
    let public = addresses.filter(|address| address.tcp().is_some_and(|ip| !ip.ip().to_canonical().is_loopback()));
    let warning = |address: &Address| {
        let is_tls = matches!(address, Address::Tls(_));
        if security.tokens.is_none() && !(is_tls && tls.client_ca.is_some()) {
            return Some(format!(
                "security.insecure_no_auth: whoever reaches {address} may read and change everything"
            ));
        }
        let text = "without TLS everybody on the way can read keys, values and secrets";
        (!is_tls).then(|| format!("{address} is served to other machines, and {text}"))
    };
    let is_ignored = cluster.address.is_some() && storage.fsync != Fsync::default();
    let ignored = is_ignored.then(|| {
        let text =
            "storage.fsync is for a server by itself, and ignored: a member answers when most members have it on disk";
        text.to_owned()
    });
    public.filter_map(warning).chain(ignored).collect()
}
