//! Makes a starting member wait until its host name resolves and its IP address is assigned. After a reboot, the
//! process often starts before the network is ready.

use std::io::{self, ErrorKind};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use kvd_config::Config;
use kvd_store::{every, own_address, secret_file};
use tracing::{info, warn};

use super::state::ServerState;
use crate::net::listener::{Listeners, Unresolved};

/// The interval between checks of whether the network is available.
const RETRY_PERIOD: Duration = Duration::from_millis(500);

/// The interval between log warnings while the network is unavailable.
const WARNING_PERIOD: Duration = Duration::from_secs(30);

/// Listens for clients. Only a member waits for its addresses; a standalone server fails immediately.
pub(crate) async fn bind_clients(config: &Config, show: &dyn Fn(&str)) -> anyhow::Result<Listeners> {
    let is_member = config.durability.is_some() && secret_file(config).exists();
    if is_member { retry(show, async || Listeners::bind(config).await).await } else { Listeners::bind(config).await }
}

/// Listens for other members, if the server is a member.
pub(crate) async fn bind_peers(
    config: &Config,
    server: &ServerState,
    show: &dyn Fn(&str),
) -> anyhow::Result<Listeners> {
    let Some(member) = server.member() else { return Ok(Listeners::default()) };
    let attempt = async || {
        let address = member.address(config)?;
        let bound = Listeners::bind_peers(&config.cluster.peer_listen().unwrap_or(address)).await;
        if bound.is_err() {
            // A member that cannot listen can still win an election through its outgoing connections. Give up
            // leadership, because followers cannot forward requests to this member.
            member.transfer_leadership().await;
        }
        bound
    };
    retry(show, attempt).await
}

/// Waits until the network is ready for joining: the configured cluster address can be bound or, if none is configured,
/// there is a route to a member.
pub(crate) async fn before_joining(config: &Config, show: &dyn Fn(&str)) -> anyhow::Result<()> {
    let attempt = async || match config.cluster.peer_listen().or_else(|| config.cluster.address.clone()) {
        Some(address) => Listeners::bind_peers(&address).await.map(drop),
        None => match own_address(&config.cluster.join) {
            Err(error) if is_network_missing(&error) => Err(error).context("no route to a member in cluster.join"),
            // Ignore other errors here. The join retries host names that do not resolve, and reports the error for each
            // of them.
            _ => Ok(()),
        },
    };
    retry(show, attempt).await
}

/// Retries `attempt` for as long as it fails because a host name does not resolve, or an IP address or route is
/// unavailable. Each such error is passed to `show`.
async fn retry<T>(show: &dyn Fn(&str), attempt: impl AsyncFn() -> anyhow::Result<T>) -> anyhow::Result<T> {
    let mut attempts = every(RETRY_PERIOD);
    let mut warned = None::<Instant>;

    loop {
        attempts.tick().await;
        match attempt().await {
            Err(error) if error.is::<Unresolved>() || error.downcast_ref().is_some_and(is_network_missing) => {
                let waiting = format!("waiting for the network: {error:#}");
                if warned.is_none_or(|warned| warned.elapsed() >= WARNING_PERIOD) {
                    warn!(
                        "{waiting}. Retrying until it is available; if the address is wrong, stop this server and correct it"
                    );
                    warned = Some(Instant::now());
                }
                show(&waiting);
            }
            outcome => {
                if warned.is_some() && outcome.is_ok() {
                    info!("the network is available now");
                }
                return outcome;
            }
        }
    }
}

/// Returns whether the error means that a local IP address or a network route is unavailable.
fn is_network_missing(error: &io::Error) -> bool {
    use ErrorKind::{AddrNotAvailable, HostUnreachable, NetworkDown, NetworkUnreachable};
    matches!(error.kind(), AddrNotAvailable | HostUnreachable | NetworkDown | NetworkUnreachable)
}
