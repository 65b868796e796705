//! Checks that a server could start in place of the running one. `kvd restart` runs these checks in a child process, which
//! has the flags, the environment and the working directory of the new server.
//!
//! The checks that need a response from the running server are skipped if it does not respond, because a restart may be
//! the remedy.

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use bytes::Bytes;
use http::Method;
use kvd_config::{Address, Config, MemoryPolicy};
use kvd_engine::tolerated_bytes;
use kvd_journal::{Archive, Error, RealDisk};
use kvd_rest::body::{ClusterAnswer, StatsAnswer};
use kvd_store::{CLUSTER, PARTITIONS_DIR, check_standalone_data, has_data, is_rejoining, is_replica_complete};
use kvd_types::Revision;
use serde::de::DeserializeOwned;

use super::admin_client::{send_request, send_request_within};
use super::ready::IN_MEMORY;
use super::{ANOTHER_DIR, Instance, Ready, open_log, running};

const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(60 * 60);

/// The hidden flags with which `kvd restart` names the running server.
#[derive(clap::Args)]
pub(crate) struct PreflightArgs {
    #[arg(long, hide = true, requires = "replacing_instance")]
    replacing_dir: Option<PathBuf>,
    #[arg(long, hide = true, requires = "replacing_dir")]
    replacing_instance: Option<u32>,
    /// Check only that the store and the tokens are kept, and print any warnings.
    #[arg(long, hide = true, requires = "replacing_dir")]
    pub(crate) continuity: bool,
}

impl PreflightArgs {
    pub(crate) fn instance(&self) -> Option<Instance> {
        Some(Instance::new(self.replacing_dir.as_ref()?).numbered(self.replacing_instance?))
    }
}

/// The server that is about to be stopped.
struct Predecessor<'a> {
    instance: &'a Instance,
    ready: Ready,
}

impl Predecessor<'_> {
    /// Returns the response to a GET, or `None` if the server does not provide it.
    fn get<T: DeserializeOwned>(&self, path: &str) -> Option<T> {
        let response = send_request(self.instance, &self.ready, Method::GET, path, Bytes::new()).ok()?;
        serde_json::from_slice(response.body()).ok().filter(|_| response.status().is_success())
    }

    /// Returns the address that the server's cluster has recorded for it.
    fn member_address(&self) -> Option<String> {
        let cluster: ClusterAnswer = self.get("/v1/cluster")?;
        cluster.members.into_iter().find(|member| Some(member.id) == cluster.member).map(|member| member.address)
    }

    /// Returns the port on which the server listens for other members.
    fn peer_port(&self) -> Option<u16> {
        let listed: serde_json::Value = self.get("/v1/admin/settings")?;
        let listen = listed["settings"].as_array()?.iter().find(|setting| setting["name"] == "cluster.listen")?;
        match listen["value"].as_str() {
            Some(address) => port(address.trim_matches('"')),
            None => port(&self.member_address()?),
        }
    }
}

fn port(address: &str) -> Option<u16> {
    address.rsplit_once(':')?.1.parse().ok()
}

/// Fails if a server with this configuration could not start once `instance` has stopped.
pub(crate) fn preflight(config: &Config, instance: &Instance) -> anyhow::Result<()> {
    let ready = Ready::read(instance)?.context("the server is no longer ready")?;
    let old = Predecessor { instance, ready };

    open_log(&instance.log_file())?;
    let new = Instance::create(&config.data_dir, ANOTHER_DIR)?;
    check_addresses(config, &old)?;
    if config.durability.is_none() {
        return Ok(());
    }

    let is_same_dir = fs::canonicalize(new.dir())? == fs::canonicalize(instance.dir())?;
    let is_same_instance = is_same_dir && instance.number() == new.number();
    if !is_same_instance && let Some(pid) = running::holder(&new)? {
        bail!(new.running_message(pid));
    }

    // A rejoining member starts without its old files.
    if is_rejoining(new.dir()) {
        return Ok(());
    }
    check_data(config)?;

    if is_same_dir && old.ready.policy != IN_MEMORY {
        check_member_address(config, &old)?;
        check_memory(config, &old)?;
    }
    Ok(())
}

/// Binds the new server's addresses for a moment. A port of the old server is replaced by a free one, which still tests the host.
fn check_addresses(config: &Config, old: &Predecessor<'_>) -> anyhow::Result<()> {
    let sockets: Vec<SocketAddr> = config.client_addresses().filter_map(Address::tcp).collect();
    for (index, socket) in sockets.iter().enumerate() {
        let is_repeated = socket.port() != 0 && sockets[..index].contains(socket);
        ensure!(!is_repeated, "{socket} is configured twice: give each protocol its own address");
    }

    let peer_port = if old.ready.policy == CLUSTER { old.peer_port() } else { None };
    let client_ports = old.ready.addresses().filter_map(Address::tcp).map(|socket| socket.port());
    let old_ports: Vec<u16> = client_ports.chain(peer_port).collect();

    let mut trial = config.clone();
    for addresses in [&mut trial.listen, &mut trial.resp, &mut trial.sentinel.listen] {
        addresses.retain_mut(|address| match address {
            Address::Tcp(socket) | Address::Tls(socket) => {
                if old_ports.contains(&socket.port()) {
                    socket.set_port(0);
                }
                true
            }
            Address::Unix(_) => !old.ready.addresses().any(|old_address| old_address == address),
        });
    }

    let has_new_port =
        |listen: &&str| peer_port.is_some() && port(listen).is_some_and(|port| !old_ports.contains(&port));
    kvd_server::check_addresses(&trial, config.cluster.listen.as_deref().filter(has_new_port))
}

/// Verifies the files that the start reads, and checks that they suit the cluster settings.
fn check_data(config: &Config) -> anyhow::Result<()> {
    let dir = &config.data_dir;
    if !has_data(dir) {
        return check_standalone_data(config, true);
    }

    let (is_member, last) = verify(dir)?;
    if !is_member {
        return check_standalone_data(config, last == Revision(0));
    }
    kvd_store::cluster_links(config)?;

    let partitions = dir.join(PARTITIONS_DIR);
    if partitions.exists() {
        for entry in fs::read_dir(&partitions).with_context(|| format!("cannot read {}", partitions.display()))? {
            let replica = entry?.path();
            // A directory with an extension is being removed.
            if replica.extension().is_none() && replica.is_dir() && is_replica_complete(&replica)? {
                verify(&replica)?;
            }
        }
    }
    Ok(())
}

/// Verifies the files of one store. Returns whether they are a member's, and the last position in their journal.
fn verify(dir: &Path) -> anyhow::Result<(bool, Revision)> {
    // All files of a store are open at once. If the limit cannot be raised and is reached, opening a file reports it.
    let _ = kvd_server::raise_open_files_limit();
    let read = || -> Result<_, Error> {
        let mut archive = Archive::open(&RealDisk::open(dir)?)?;
        Ok((archive.is_replicated(), archive.verify()?))
    };

    // Try twice, because the running server can replace files while they are being opened.
    match read().or_else(|_| read()) {
        Err(Error::Damaged { file, what, .. }) => bail!(
            "{} is damaged ({what}), so a new server could not load the data. To replace the file with the data in memory, \
             make a write and then take a snapshot with SAVE or POST /v1/admin/snapshot",
            dir.join(file).display()
        ),
        verified => verified.with_context(|| format!("the data in {}", dir.display())),
    }
}

fn check_member_address(config: &Config, old: &Predecessor<'_>) -> anyhow::Result<()> {
    // A listed node uses the recorded address instead of the configured one.
    if config.cluster.nodes.is_empty()
        && let Some(configured) = &config.cluster.address
        && let Some(recorded) = old.member_address()
    {
        ensure!(
            *configured == recorded,
            "this member's address in the cluster is {recorded}, but {configured} is configured: remove cluster.address"
        );
    }
    Ok(())
}

/// Checks that the data can be loaded. It can exceed even the current limit, if that was lowered.
fn check_memory(config: &Config, old: &Predecessor<'_>) -> anyhow::Result<()> {
    let Some(StatsAnswer { memory, .. }) = old.get("/v1/stats") else { return Ok(()) };
    let is_overridden = kvd_store::overrides_memory(&kvd_store::read_overrides(config)?);
    let may_be_oversized = is_overridden || old.ready.policy == CLUSTER || config.memory.policy != MemoryPolicy::Reject;
    let bytes_max = if may_be_oversized { config.oversized_bytes_max() } else { config.loading_bytes_max };

    // The start leaves out the history if it does not fit.
    let needed = memory.used.saturating_sub(memory.history + memory.retired + memory.buffers);
    ensure!(
        needed <= tolerated_bytes(bytes_max),
        "the data uses {needed} bytes of memory and may not fit, because the limit after the restart would be {}. Raise \
         memory.max, or delete keys. To change --max-memory, use `kvd stop` and \
         `kvd start`",
        config.memory.bytes_max()
    );

    // The files can still describe an earlier state with more data, which would not fit while they are replayed.
    if !may_be_oversized && bytes_max < memory.limit.unwrap_or(u64::MAX) {
        let path = "/v1/admin/snapshot?wait=true";
        let response =
            send_request_within(SNAPSHOT_TIMEOUT, old.instance, &old.ready, Method::POST, path, Bytes::new())?;
        ensure!(
            response.status().is_success(),
            "the lower memory limit requires a new snapshot, but the server returned {}: see its log",
            response.status()
        );
    }
    Ok(())
}
