//! `kvd cluster init`: converts a stopped standalone server into the first member of a cluster, keeping its data.

use std::fs;
use std::io::{ErrorKind, Write as _};
use std::net::TcpListener;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use futures_util::future::join_all;
use kvd_cluster::{NodeState, Probe, Purpose};
use kvd_config::{Config, ConfigError, Loaded, member_address_error};
use kvd_files::{AtomicFile, expand};
use kvd_store::tokens::secret::new_secret;
use kvd_store::{cluster_links, init_cluster, init_first_node, secret_file};
use kvd_types::Partitions;
use rustix::fs::{Gid, Uid, chown};
use rustix::process::geteuid;
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::daemon::{Instance, PidFile, Safeguards};
use crate::service_group::{grant_read, service_group};
use crate::{note, print_line};

/// The timeout for probing an address in `cluster.join`. It applies separately to the TCP connection and to the
/// handshake.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);

/// Initializes the first member, and generates the cluster secret if there is none. Other members will connect to
/// `address`.
pub(crate) fn init(loaded: &Loaded, address: &str) -> anyhow::Result<ExitCode> {
    let config = &loaded.config;
    let partitions = Partitions::new(config.cluster.partitions);
    if config.durability.is_none() {
        let why = "a cluster member must persist its Raft votes and data on disk: remove --in-memory";
        return Err(ConfigError::new(why).into());
    }
    // Validate the address now, because it cannot be changed later.
    if let Some(why) = member_address_error(address) {
        return Err(ConfigError::new(why).into());
    }

    let instance = Instance::create(&config.data_dir, "choose another directory with --data-dir")?;
    let owner = fs::metadata(&config.data_dir).context("cannot read the data directory")?;
    let secret = &secret_file(config);
    let is_owner = owner.uid() == geteuid().as_raw();
    let is_root = geteuid().is_root();
    ensure!(
        is_owner || is_root,
        "{} belongs to another user, and a server run by that user would be unable to read the new files: run this \
         command as that user with sudo -u",
        config.data_dir.display()
    );

    let listen = config.cluster.peer_listen().unwrap_or_else(|| address.to_owned());
    TcpListener::bind(&listen).with_context(|| format!("cannot listen on {listen} on this machine"))?;
    // The lock prevents a server from starting in this directory during initialization.
    let _lock = PidFile::acquire(&instance)?;
    Safeguards::of_store(&config.data_dir)?.check_conversion(loaded, &config.data_dir)?;
    refuse_second_cluster(config, secret)?;
    if make_secret(secret)? && is_root {
        // The server may run as a user other than root, and must be able to read the secret.
        match service_group() {
            Some(group) if !secret.starts_with(&config.data_dir) => grant_read(group, secret)?,
            _ => chown(secret, Some(Uid::from_raw(owner.uid())), Some(Gid::from_raw(owner.gid())))?,
        }
    }

    match partitions {
        Some(partitions) => init_first_node(config, address, partitions)?,
        None => init_cluster(config, address)?,
    }

    let split = partitions.map_or(String::new(), |partitions| format!(", with {} partitions", partitions.count()));
    print_line(&format!("{} is now the first member of a cluster{split}", config.data_dir.display()))?;
    note(&format!(
        "Start it with the same settings and flags as before. On each other machine, use the same settings, copy
{} to the same path, and run:
  kvd start --join {address}",
        secret.display()
    ));
    Ok(ExitCode::SUCCESS)
}

/// Fails if any address in `cluster.join` accepts a connection, to avoid creating a second cluster by accident. This applies
/// even if the handshake fails, because the peer may be a paused member, or this machine may have lost the cluster
/// secret along with its data.
///
/// An address in `cluster.nodes` is accepted if its node answers that it is empty.
fn refuse_second_cluster(config: &Config, secret: &Path) -> anyhow::Result<()> {
    let (setting, members) = match &config.cluster.nodes[..] {
        [] => ("cluster.join", &config.cluster.join),
        _ => ("cluster.nodes", &config.cluster.nodes),
    };
    if members.is_empty() {
        return Ok(());
    }

    let links = secret.exists().then(|| cluster_links(config)).transpose()?;
    let probe = async |address: &String| {
        timeout(PROBE_TIMEOUT, TcpStream::connect(address)).await.ok()?.ok()?;
        if let Some(links) = &links
            && !config.cluster.nodes.is_empty()
            && matches!(kvd_store::probe(links, address).await, Ok(Probe { state: NodeState::Empty(_), .. }))
        {
            return None;
        }
        let accepts_secret = match &links {
            Some(links) => matches!(timeout(PROBE_TIMEOUT, links.connect(address, &Purpose::Members)).await, Ok(Ok(_))),
            None => false,
        };
        Some((address.clone(), accepts_secret))
    };

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().context("starting the runtime")?;
    let live: Vec<_> = runtime.block_on(join_all(members.iter().map(probe))).into_iter().flatten().collect();
    // Do not wait for the runtime to shut down, because a DNS lookup that timed out may still be running.
    runtime.shutdown_background();
    if live.is_empty() {
        return Ok(());
    }

    let addresses: Vec<&str> = live.iter().map(|(address, _)| &**address).collect();
    let remedy = if live.iter().any(|(_, accepts_secret)| *accepts_secret) {
        "run `kvd start`".to_owned()
    } else {
        format!("copy its secret from a running member to {}, and run `kvd start`", secret.display())
    };
    bail!(
        "{setting} names a cluster that is already running at {}, and `kvd cluster init` would create a second one. \
         Nothing was changed. To join the running cluster, {remedy}. To create a separate cluster, remove {setting} from the \
         settings",
        addresses.join(", ")
    )
}

/// Runs `kvd cluster secret`.
pub(crate) fn create_secrets(files: &[PathBuf]) -> anyhow::Result<ExitCode> {
    for file in files {
        let file = expand(file)?;
        let is_created = make_secret(&file)?;
        if let Some(group) = service_group()
            && is_created
            && geteuid().is_root()
        {
            grant_read(group, &file)?;
        }
        print_line(&format!("{} {}", file.display(), if is_created { "was created" } else { "exists already" }))?;
    }
    Ok(ExitCode::SUCCESS)
}

/// Generates the cluster secret unless the file exists. Returns whether it was created.
fn make_secret(path: &Path) -> anyhow::Result<bool> {
    let context = || format!("cannot write the cluster secret {}", path.display());
    match fs::metadata(path) {
        Ok(file) if file.len() > 0 => return Ok(false),
        Ok(_) => bail!("{} is empty: remove it so that a new secret can be generated", path.display()),
        Err(error) if error.kind() == ErrorKind::NotFound => {}
        Err(error) => return Err(error).with_context(context),
    }

    let mut draft = AtomicFile::with_mode(path, 0o600).with_context(context)?;
    writeln!(draft, "{}", new_secret()?).with_context(context)?;
    draft.keep_existing().with_context(context)?;
    Ok(true)
}
