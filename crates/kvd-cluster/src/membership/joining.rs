//! Joins a running cluster. The new member gets an ID, downloads the latest snapshot, catches up on the log, and
//! finally becomes a voter.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use kvd_journal::{Disk, Options, Snapshot};
use kvd_types::{Epoch, Revision};
use tracing::warn;

use crate::net::peers::{ANY_MEMBER, Kind, Peers, Transport};
use crate::net::transfer::{download, first_part};
use crate::offline::bootstrap;
use crate::protocol::control::{ClusterMetadata, Peer};
use crate::protocol::wire::{PeerRequest, ResponseBody};

/// The timeout of a join request. It is long because the leader waits for the new member to catch up before promoting
/// it.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

/// How long to keep retrying while the cluster is unreachable or has no leader.
const RETRY_TIMEOUT: Duration = Duration::from_secs(20);

/// The delay between retries.
const PAUSE: Duration = Duration::from_millis(100);

/// The maximum number of redirects to follow when looking for the leader. More would indicate a loop.
const HOPS_MAX: usize = 5;

/// The leader's reason for not promoting a learner yet. The learner keeps asking for as long as it gets this response.
pub(crate) const CATCHING_UP: &str = "the new member is still catching up";

/// The leader's reason for refusing an address.
pub(crate) const NOT_LISTED: &str = "is not in the leader's cluster.nodes: add it on all nodes";

/// Initializes an empty directory for a new member. `members` are the addresses of existing members. `after_part` is
/// called after each part of the snapshot. Returns whether the member is a node of a partitioned store.
///
/// Fails with [`NotConnected`](io::ErrorKind::NotConnected) if the cluster did not respond, in which case a retry may
/// succeed. Any other kind is an error of the local disk.
pub async fn join(
    transport: Arc<dyn Transport>,
    members: &[String],
    disk: &Arc<dyn Disk>,
    options: Options,
    now_ms: u64,
    after_part: impl Fn(),
) -> io::Result<bool> {
    let peers = Peers::new(transport);
    let (leader, response) = ask_leader(&peers, members, &PeerRequest::AllocateId).await?;
    let ResponseBody::Named(allocated) = response else { return Err(response.into_error()) };

    let options = Options { epoch: Epoch(allocated.epoch), ..options };
    let log = bootstrap::join(disk, options, allocated.id, now_ms).map_err(io::Error::other)?;

    let downloaded = async {
        let first = first_part(&peers, (ANY_MEMBER, &leader)).await?;
        let at = first.at;
        Ok((download(&peers, (ANY_MEMBER, &leader), first, &log.snapshots(), after_part).await?, at))
    };
    let (incoming, at) =
        downloaded.await.map_err(|error: io::Error| not_joined(format!("{}: {error}", leader.address)))?;

    let snapshots = log.snapshots();
    log.close(now_ms).map_err(io::Error::other)?;
    incoming.finish(Revision(at.index)).map_err(io::Error::other)?;

    let snapshot = snapshots.newest().map_err(io::Error::other)?;
    let Some(shared) = snapshot.as_ref().and_then(Snapshot::shared) else { return Ok(false) };
    Ok(ClusterMetadata::from_bytes(&shared.note)?.layout.is_some())
}

/// Sends a request to the leader, found through any of `members`, and returns the leader's address and its response.
/// Retries until `RETRY_TIMEOUT` has elapsed.
pub(crate) async fn ask_leader(
    peers: &Peers,
    members: &[String],
    request: &PeerRequest,
) -> io::Result<(Peer, ResponseBody)> {
    let mut until = Instant::now() + RETRY_TIMEOUT;
    let mut has_warned = false;
    loop {
        let mut failures = Vec::new();
        for address in members {
            match request_via(peers, address, request).await {
                Ok(response) => return Ok(response),
                Err(error) => failures.push(format!("{address}: {error}")),
            }
        }

        if failures.iter().any(|failure| failure.contains(CATCHING_UP)) {
            until = Instant::now() + RETRY_TIMEOUT;
        }
        if let Some(failure) = failures.iter().find(|failure| !has_warned && failure.contains(NOT_LISTED)) {
            warn!("cannot join the cluster yet: {failure}");
            has_warned = true;
        }

        if members.is_empty() {
            return Err(not_joined("no other member is known".to_owned()));
        }
        if Instant::now() > until {
            return Err(not_joined(failures.join("; ")));
        }
        tokio::time::sleep(PAUSE).await;
    }
}

fn not_joined(reason: String) -> io::Error {
    io::Error::new(io::ErrorKind::NotConnected, reason)
}

async fn request_via(peers: &Peers, address: &str, request: &PeerRequest) -> io::Result<(Peer, ResponseBody)> {
    let mut peer = Peer { address: address.to_owned() };
    for _ in 0..HOPS_MAX {
        match peers.request((ANY_MEMBER, &peer), Kind::Change, request, REQUEST_TIMEOUT).await? {
            ResponseBody::Redirect(leader) => peer = leader,
            ResponseBody::Refused(reason) => return Err(io::Error::other(reason)),
            response => return Ok((peer, response)),
        }
    }
    Err(io::Error::other("the members disagree about which one is the leader"))
}
