//! `kvd cluster drain` and `kvd cluster shrink`, which repeat a request to the nodes until the leader reports success.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use kvd_cluster::{NodeRequest, NodeResponse};
use kvd_config::{Config, ConfigError};
use kvd_store::{cluster_links, every};

use crate::{note, print_line};

/// The interval between requests.
const PERIOD: Duration = Duration::from_millis(500);

/// How long a node may lack a leader before it may stop anyway. An election takes much less time.
const NO_LEADER_TIMEOUT: Duration = Duration::from_secs(10);

/// How long `shrink` tries to reach a leader.
const UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Waits until the cluster can do without this machine's node.
pub(crate) fn drain(config: &Config, delay_seconds: u64) -> anyhow::Result<ExitCode> {
    let Some(address) = config.cluster.peer_listen().or_else(|| config.cluster.address.clone()) else {
        let why = "cannot find this node: pass the --nodes or --cluster HOST:PORT that it was started with";
        return Err(ConfigError::new(why).into());
    };
    let address = match address.parse::<SocketAddr>() {
        Ok(SocketAddr::V4(any)) if any.ip().is_unspecified() => format!("127.0.0.1:{}", any.port()),
        Ok(SocketAddr::V6(any)) if any.ip().is_unspecified() => format!("[::1]:{}", any.port()),
        _ => address,
    };

    std::thread::sleep(Duration::from_secs(delay_seconds));
    match repeat(config, &NodeRequest::Drain, &[address], NO_LEADER_TIMEOUT)? {
        Ok(()) => print_line("this node may stop")?,
        Err(cause) => {
            print_line(&format!("this node may stop, because it is not part of a working cluster ({cause})"))?
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Removes the members that are not in `cluster.nodes`, one at a time.
pub(crate) fn shrink(config: &Config) -> anyhow::Result<ExitCode> {
    let nodes = &config.cluster.nodes;
    if nodes.is_empty() {
        return Err(ConfigError::new("name the nodes that remain with --nodes").into());
    }
    if let Err(cause) = repeat(config, &NodeRequest::Shrink(nodes.clone()), nodes, UNREACHABLE_TIMEOUT)? {
        bail!("cannot reach the cluster's leader ({cause}). Check `kvcli status`, and run this command again");
    }
    print_line("the cluster has only the listed nodes")?;
    Ok(ExitCode::SUCCESS)
}

/// Sends `request` to the addresses in turn until it is done, and prints each new reason for waiting. The inner error is the last
/// failure if no leader has responded for `timeout`.
fn repeat(
    config: &Config,
    request: &NodeRequest,
    addresses: &[String],
    timeout: Duration,
) -> anyhow::Result<Result<(), String>> {
    let links = cluster_links(config)?;
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_all().build().context("cannot start a runtime")?;

    let outcome = runtime.block_on(async {
        let mut ticks = every(PERIOD);
        let mut last_response = Instant::now();
        let mut shown = String::new();
        for address in addresses.iter().cycle() {
            ticks.tick().await;
            let failure = match request.send(&links, address).await {
                Ok(NodeResponse::Done) => break,
                Ok(NodeResponse::Refused(why)) => bail!("{why}"),
                Ok(NodeResponse::Wait(why)) => {
                    if why != shown {
                        note(&why);
                    }
                    last_response = Instant::now();
                    shown = why;
                    continue;
                }
                Ok(_) => format!("{address} has no leader"),
                Err(error) if error.kind() == ErrorKind::PermissionDenied => bail!("{address}: {error}"),
                Err(error) => format!("{address}: {error}"),
            };

            if last_response.elapsed() >= timeout {
                return Ok(Err(failure));
            }
        }
        Ok(Ok(()))
    });

    // A name lookup that has timed out may still be running.
    runtime.shutdown_background();
    outcome
}
