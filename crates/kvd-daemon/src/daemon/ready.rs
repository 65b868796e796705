//! The information that a server publishes once it is ready: the startup line, and the ready file that `kvd status`
//! reads.

use std::fmt;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::Path;
use std::time::{Duration, SystemTime};

use anyhow::{Context, anyhow};
use kvd_config::Address;
use kvd_files::{quoted, sync_dir};
use kvd_journal::make_for_owner;
use kvd_rest::console;
use kvd_server::Started;
use serde::{Deserialize, Serialize};

use super::{Instance, Launch, Safeguards, Sources};

/// The persistence policy name of an in-memory server.
pub(super) const IN_MEMORY: &str = "in-memory";

/// A description of a ready server. With `--log-format json`, the startup line is this struct as JSON.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Ready {
    pub(crate) version: String,
    pub(crate) pid: u32,
    /// The REST addresses, with the ports that were actually bound.
    pub(crate) listen: Vec<Address>,
    /// The RESP addresses, with the ports that were actually bound.
    #[serde(default)]
    pub(crate) resp: Vec<Address>,
    /// The Sentinel addresses, with the ports that were actually bound. Absent if Sentinel discovery is disabled.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) sentinel: Vec<Address>,
    /// The URL of the web console. Absent if the console is disabled, or if the server has only Unix sockets.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) console: Option<String>,
    pub(crate) data_dir: String,
    pub(crate) policy: String,
    /// The number of keys loaded at startup.
    #[serde(default)]
    pub(crate) keys: u64,
    /// Notes on damage that recovery repaired, or on data that was not loaded.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) mended: Vec<String>,
    /// The path of the log file, or `None` if the server logs to inherited standard error.
    pub(crate) log: Option<String>,
    /// The wall-clock time at which the server became ready, in milliseconds since the Unix epoch.
    pub(crate) ready_at_ms: u64,
    /// The parameters for a restart. Absent for a foreground server, and on the startup line.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) launch: Option<Launch>,
    /// The server's configuration files. Absent on the startup line, and possibly in a file that an earlier release has left.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) sources: Option<Sources>,
    /// The settings that the next start must not omit. Absent on the startup line, and in the files of 0.6 and earlier.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) safeguards: Option<Safeguards>,
}

impl Ready {
    /// Describes the current process, which has just become ready.
    pub(crate) fn new(started: &Started, instance: &Instance, log: Option<&Path>, has_console: bool) -> Self {
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        Ready {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            pid: std::process::id(),
            listen: started.listen.clone(),
            resp: started.resp.clone(),
            sentinel: started.sentinel.clone(),
            console: if has_console { started.listen.iter().find_map(console_url) } else { None },
            data_dir: instance.dir().display().to_string(),
            policy: started.policy.to_owned(),
            keys: started.keys,
            mended: started.warnings.clone(),
            log: log.map(|log| log.display().to_string()),
            ready_at_ms: now.as_millis() as u64,
            launch: None,
            sources: None,
            safeguards: None,
        }
    }

    /// Returns the listen addresses of all protocols.
    pub(super) fn addresses(&self) -> impl Iterator<Item = &Address> {
        self.listen.iter().chain(&self.resp).chain(&self.sentinel)
    }

    /// Returns whether the server listens on any of `addresses`.
    pub(super) fn serves_one_of(&self, addresses: &[Address]) -> bool {
        // A server that listens on a wildcard address also listens on loopback.
        let from_here = |address: &Address| match address {
            Address::Tcp(address) | Address::Tls(address) => Address::Tcp(reachable(*address)),
            Address::Unix(_) => address.clone(),
        };
        let served = || self.addresses().map(from_here);
        addresses.iter().map(from_here).any(|address| served().any(|served| served == address))
    }

    /// Returns the URL for clients on this machine.
    pub(super) fn url(&self) -> String {
        match self.listen.first() {
            Some(Address::Tcp(address)) => format!("http://{}", reachable(*address)),
            Some(Address::Tls(address)) => format!("https://{}", reachable(*address)),
            Some(Address::Unix(path)) => format!("unix://{}", quoted(path)),
            None => unreachable!("a server has at least one listen address"),
        }
    }

    /// Returns the URLs of all listen addresses, separated by spaces.
    pub(crate) fn urls(&self) -> String {
        let url = |address: &Address, of_tcp: &str, of_unix: &str| match address {
            Address::Tcp(address) => format!("{of_tcp}://{address}"),
            Address::Tls(address) => format!("{of_tcp}s://{address}"),
            Address::Unix(path) => format!("{of_unix}://{}", path.display()),
        };
        let rest = self.listen.iter().map(|address| url(address, "http", "unix"));
        let resp = self.resp.iter().map(|address| url(address, "redis", "redis+unix"));
        let sentinel =
            self.sentinel.iter().map(|address| url(address, "redis", "redis+unix").replacen(':', "+sentinel:", 1));
        rest.chain(resp).chain(sentinel).collect::<Vec<_>>().join(" ")
    }

    /// Returns the uptime, or `None` if the system clock has moved back past the start.
    pub(crate) fn age(&self) -> Option<Duration> {
        let ready_at = SystemTime::UNIX_EPOCH + Duration::from_millis(self.ready_at_ms);
        let age = ready_at.elapsed().ok()?;
        Some(Duration::from_secs(age.as_secs()))
    }

    /// Atomically writes the ready file that [`Ready::read`] reads.
    pub(crate) fn write(&self, instance: &Instance) -> anyhow::Result<()> {
        self.write_to(&instance.ready_file(), instance)
    }

    /// Atomically writes the file that [`Ready::of_store`] reads while no server is running.
    pub(super) fn write_as_last(&self, instance: &Instance) -> anyhow::Result<()> {
        self.write_to(&instance.last_file(), instance)
    }

    fn write_to(&self, path: &Path, instance: &Instance) -> anyhow::Result<()> {
        let written = path.with_extension("ready.new");
        let json = serde_json::to_string(self)?;
        // Sync before renaming, so that `kvd restart` can use the file after a power failure.
        make_for_owner(&written, 0o644)
            .and_then(|()| File::create(&written))
            .and_then(|mut file| file.write_all(json.as_bytes()).and_then(|()| file.sync_all()))
            .and_then(|()| fs::rename(&written, path))
            .and_then(|()| sync_dir(instance.dir()))
            .with_context(|| format!("cannot write {}", path.display()))
    }

    /// Reads the ready file. Returns `None` if it does not exist, as before the server is ready.
    pub(crate) fn read(instance: &Instance) -> anyhow::Result<Option<Ready>> {
        Ready::read_from(&instance.ready_file())
    }

    /// Reads the ready file of a running or killed server, or else that of the last persistent server in its directory.
    pub(super) fn latest(instance: &Instance) -> anyhow::Result<Option<Ready>> {
        match Ready::read(instance)? {
            None => Ready::of_store(instance),
            ready => Ok(ready),
        }
    }

    /// Reads the ready file of the last server of the store in this directory, which may be running, killed or stopped.
    pub(super) fn of_store(instance: &Instance) -> anyhow::Result<Option<Ready>> {
        if let Some(ready) = Ready::of_persistent(instance) {
            return Ok(Some(ready));
        }
        Ready::read_from(&instance.last_file()).map_err(|error| {
            let advice = match error.downcast_ref::<io::Error>().map(io::Error::kind) {
                Some(ErrorKind::PermissionDenied) => {
                    "Make the user that runs kvd the owner of the directory and its files"
                }
                _ => "To continue without a check for omitted settings, remove that file",
            };
            anyhow!("{error:#}. {advice}")
        })
    }

    /// Returns the ready file if a persistent server has written it. An unreadable file is stale, and the next start removes it.
    pub(super) fn of_persistent(instance: &Instance) -> Option<Ready> {
        Ready::read(instance).ok()?.filter(|ready| ready.policy != IN_MEMORY)
    }

    fn read_from(path: &Path) -> anyhow::Result<Option<Ready>> {
        let context = || format!("cannot read {}", path.display());
        match fs::read(path) {
            Ok(json) => serde_json::from_slice(&json).map(Some).with_context(context),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error).with_context(context),
        }
    }
}

impl fmt::Display for Ready {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut data = match self.policy.as_str() {
            IN_MEMORY => "data is lost when it stops".to_owned(),
            _ if self.keys == 1 => "1 key loaded".to_owned(),
            _ => format!("{} keys loaded", self.keys),
        };
        data.extend(self.mended.iter().flat_map(|what| ["; ", what]));

        let version = &self.version;
        let urls = self.urls();
        let dir = &self.data_dir;
        let policy = &self.policy;
        let pid = self.pid;
        write!(f, "kvd {version} is ready: {urls}, data directory {dir}, policy {policy} ({data}), pid {pid}")
    }
}

/// Returns the URL at which a browser on this machine finds the web console, or `None` for a Unix socket.
fn console_url(address: &Address) -> Option<String> {
    let scheme = if matches!(address, Address::Tls(_)) { "https" } else { "http" };
    address.tcp().map(|address| format!("{scheme}://{}{}", reachable(address), console::PATH))
}

/// Converts a listen address to an address to connect to, replacing a wildcard IP with loopback.
pub(super) fn reachable(address: SocketAddr) -> SocketAddr {
    let ip = match address.ip() {
        IpAddr::V4(ip) if ip.is_unspecified() => Ipv4Addr::LOCALHOST.into(),
        IpAddr::V6(ip) if ip.is_unspecified() => Ipv6Addr::LOCALHOST.into(),
        ip => ip,
    };
    SocketAddr::new(ip, address.port())
}
