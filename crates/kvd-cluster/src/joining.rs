//! How a machine comes to a cluster that runs: it gets a number, the newest snapshot, then the log, and at last a vote.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use kvd_journal::{Disk, Options};
use kvd_types::{Epoch, Revision};

use crate::found;
use crate::note::Peer;
use crate::peers::{Carrier, Kind, Peers};
use crate::transfer::fetch;
use crate::wire::{Answered, Question};

/// How long a member may take to answer: it has the new one catch up, and then give it a vote.
const ASK_TIMEOUT: Duration = Duration::from_secs(60);

/// How long the members may take to agree on a leader, and to be reached.
const PATIENCE: Duration = Duration::from_secs(20);

/// Between two tries.
const PAUSE: Duration = Duration::from_millis(100);

/// Members that are asked one after the other, each naming the next: more would be a circle.
const HOPS_MAX: usize = 5;

/// Makes an empty directory that of a new member, who starts with it. `members` are addresses of some that are there.
/// `after_part` is called between the parts of the snapshot.
///
/// # Errors
/// None of them was reached, or none leads; there is no room.
pub async fn join(
    carrier: Arc<dyn Carrier>,
    members: &[String],
    disk: &Arc<dyn Disk>,
    options: Options,
    now_ms: u64,
    after_part: impl Fn(),
) -> io::Result<()> {
    let peers = Peers {
        carrier,
        clocks: Arc::default(),
        pause: ASK_TIMEOUT,
        is_removed: Arc::default(),
        levels: Arc::default(),
    };
    let (leader, answered) = ask_leader(&peers, members, &Question::Name).await?;
    let Answered::Named(named) = answered else { return Err(answered.refused()) };
    let options = Options { epoch: Epoch(named.epoch), ..options };
    let log = found::join(disk, options, named.id, now_ms).map_err(io::Error::other)?;
    let (arriving, at) = fetch(&peers, (0, &leader), &log.snapshots(), after_part).await?;
    log.close(now_ms).map_err(io::Error::other)?;
    arriving.finish(Revision(at.index)).map_err(io::Error::other)
}

/// Asks the member that leads, by way of any other, until it has answered. Returns where that is, and its answer.
///
/// # Errors
/// None was reached for a while, or none leads.
pub(crate) async fn ask_leader(peers: &Peers, members: &[String], question: &Question) -> io::Result<(Peer, Answered)> {
    let until = Instant::now() + PATIENCE;
    let mut failure = io::Error::other("no member is named");
    loop {
        for address in members {
            match ask_by_way_of(peers, address, question).await {
                Ok(answered) => return Ok(answered),
                Err(error) => failure = io::Error::new(error.kind(), format!("{address}: {error}")),
            }
        }
        if Instant::now() > until || members.is_empty() {
            return Err(failure);
        }
        tokio::time::sleep(PAUSE).await;
    }
}

async fn ask_by_way_of(peers: &Peers, address: &str, question: &Question) -> io::Result<(Peer, Answered)> {
    let mut peer = Peer { address: address.to_owned() };
    for _ in 0..HOPS_MAX {
        match peers.ask((0, &peer), Kind::Talk, question, ASK_TIMEOUT).await? {
            Answered::Elsewhere(leader) => peer = leader,
            Answered::Refused(why) => return Err(io::Error::other(why)),
            answered => return Ok((peer, answered)),
        }
    }
    Err(io::Error::other("the members don't agree on which of them leads"))
}
