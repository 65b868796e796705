//! What a server that has become ready says of itself: the startup line for whoever started it, and the file by which
//! `kvd status` finds it. Knows nothing of how it is doing now.

use std::fmt;
use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::path::Path;
use std::time::{Duration, SystemTime};

use anyhow::Context;
use kvd_files::sync_dir;
use serde::{Deserialize, Serialize};

use super::ask::reachable;
use super::{Home, Launch, Sources, quoted};
use crate::config::Address;
use crate::server::Started;

/// The policy of a server that keeps nothing on disk.
pub(super) const IN_MEMORY: &str = "in-memory";

/// One server, ready. Its JSON is the startup line of `--log-format json`.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Ready {
    pub(crate) version: String,
    pub(crate) pid: u32,
    /// Where it serves, with the ports as they really are.
    pub(crate) listen: Vec<Address>,
    /// Where it serves the Redis protocol, likewise.
    #[serde(default)]
    pub(crate) resp: Vec<Address>,
    pub(crate) data_dir: String,
    pub(crate) policy: String,
    /// Keys that were there when it began.
    #[serde(default)]
    pub(crate) keys: u64,
    /// What was wrong with the data, and how it was mended; or that it was not loaded.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) mended: Vec<String>,
    /// The log; none when it goes to the standard error of whoever runs the server.
    pub(crate) log: Option<String>,
    /// By the system's clock, since the Unix epoch.
    pub(crate) ready_at_ms: u64,
    /// How to start it again; none in the foreground, and on the startup line.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) launch: Option<Launch>,
    /// Its configuration files. Absent on the startup line, and for a server of an older version.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) sources: Option<Sources>,
}

impl Ready {
    /// Describes this process, which serves from now on.
    pub(crate) fn new(started: &Started, home: &Home, log: Option<&Path>) -> Self {
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        Ready {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            pid: std::process::id(),
            listen: started.listen.clone(),
            resp: started.resp.clone(),
            data_dir: home.dir().display().to_string(),
            policy: started.policy.to_owned(),
            keys: started.keys,
            mended: started.mended.clone(),
            log: log.map(|log| log.display().to_string()),
            ready_at_ms: now.as_millis() as u64,
            launch: None,
            sources: None,
        }
    }

    /// Whether it serves one of these addresses.
    pub(super) fn serves_one_of(&self, addresses: &[Address]) -> bool {
        // A server that listens everywhere listens on loopback, too.
        let from_here = |address: &Address| match address {
            Address::Tcp(address) | Address::Tls(address) => Address::Tcp(reachable(*address)),
            Address::Unix(_) => address.clone(),
        };
        let served = || self.listen.iter().chain(&self.resp).map(from_here);
        addresses.iter().map(from_here).any(|address| served().any(|served| served == address))
    }

    /// Where clients on this machine find it.
    pub(super) fn url(&self) -> String {
        match self.listen.first() {
            Some(Address::Tcp(address)) => format!("http://{}", reachable(*address)),
            Some(Address::Tls(address)) => format!("https://{}", reachable(*address)),
            Some(Address::Unix(path)) => format!("unix://{}", quoted(path)),
            None => unreachable!("a server listens somewhere"),
        }
    }

    /// Every address as a URL.
    pub(crate) fn urls(&self) -> String {
        let url = |address: &Address, of_tcp: &str, of_unix: &str| match address {
            Address::Tcp(address) => format!("{of_tcp}://{address}"),
            Address::Tls(address) => format!("{of_tcp}s://{address}"),
            Address::Unix(path) => format!("{of_unix}://{}", path.display()),
        };
        let rest = self.listen.iter().map(|address| url(address, "http", "unix"));
        let resp = self.resp.iter().map(|address| url(address, "redis", "redis+unix"));
        rest.chain(resp).collect::<Vec<_>>().join(" ")
    }

    /// How long ago that was; none when the system's clock was put back since.
    pub(crate) fn age(&self) -> Option<Duration> {
        let ready_at = SystemTime::UNIX_EPOCH + Duration::from_millis(self.ready_at_ms);
        let age = ready_at.elapsed().ok()?;
        Some(Duration::from_secs(age.as_secs()))
    }

    /// Leaves it where [`Ready::read`] finds it: all of it or nothing.
    pub(crate) fn write(&self, home: &Home) -> anyhow::Result<()> {
        let path = home.ready_file();
        let written = path.with_extension("ready.new");
        let json = serde_json::to_string(self)?;
        // On disk before it has its name: after a power cut it tells how the server was started.
        File::create(&written)
            .and_then(|mut file| file.write_all(json.as_bytes()).and_then(|()| file.sync_all()))
            .and_then(|()| fs::rename(&written, &path))
            .and_then(|()| sync_dir(home.dir()))
            .with_context(|| format!("can't write {}", path.display()))
    }

    /// What the server of this data directory said; none before it is ready.
    pub(crate) fn read(home: &Home) -> anyhow::Result<Option<Ready>> {
        let path = home.ready_file();
        let context = || format!("can't read {}", path.display());
        match fs::read(&path) {
            Ok(json) => serde_json::from_slice(&json).map(Some).with_context(context),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error).with_context(context),
        }
    }
}

impl fmt::Display for Ready {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut data = match self.policy.as_str() {
            IN_MEMORY => "data is gone when it stops".to_owned(),
            _ => format!("{} keys loaded", self.keys),
        };
        data.extend(self.mended.iter().flat_map(|what| ["; ", what]));
        let (version, urls, dir, policy, pid) = (&self.version, self.urls(), &self.data_dir, &self.policy, self.pid);
        write!(f, "kvd {version} is ready: {urls}, data directory {dir}, policy {policy} ({data}), pid {pid}")
    }
}
