//! Questions to other members, by connections that stay: one for each member and kind of question.

use std::collections::HashMap;
use std::io;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt as _;
use tokio::io::AsyncReadExt as _;
use tokio::sync::Mutex as AsyncMutex;

use crate::link::{Links, Outgoing, Purpose, receive, send};
use crate::note::Peer;
use crate::peers::{Asked, Carrier, Kind};

/// A connection, between two questions.
type Line = Arc<AsyncMutex<Option<Outgoing>>>;

/// Brings questions over the network.
pub struct Lines {
    links: Links,
    purpose: Purpose,
    lines: Mutex<HashMap<(String, Kind), Line>>,
}

impl Lines {
    /// None are open at first. `partition` is that of a replica.
    pub fn new(links: Links, partition: Option<u16>) -> Lines {
        Lines { links, purpose: partition.map_or(Purpose::Members, Purpose::Replicas), lines: Mutex::default() }
    }

    fn line(&self, address: &str, kind: Kind) -> Line {
        let mut lines = self.lines.lock().unwrap_or_else(PoisonError::into_inner);
        Arc::clone(lines.entry((address.to_owned(), kind)).or_default())
    }
}

/// A kept connection, unless its member has ended since: then it can be read, and a question on it would be lost.
fn open(mut connection: Outgoing) -> Option<Outgoing> {
    let is_open = connection.read(&mut [0]).now_or_never().is_none();
    is_open.then_some(connection)
}

async fn ask(links: Links, purpose: Purpose, line: Line, address: String, question: Bytes) -> io::Result<Bytes> {
    let mut line = line.lock().await;
    // Taken out: one on which anything goes wrong is not used again.
    let kept = line.take().and_then(open);
    let mut connection = match kept {
        Some(connection) => connection,
        None => links.connect(&address, &purpose).await?,
    };
    send(&mut connection, &question).await?;
    let answer = receive(&mut connection, u32::MAX).await?;
    *line = Some(connection);
    Ok(answer)
}

impl Carrier for Lines {
    fn ask(&self, _: u64, peer: &Peer, kind: Kind, question: Bytes, within: Duration) -> Asked {
        let (links, line, address) = (self.links.clone(), self.line(&peer.address, kind), peer.address.clone());
        let purpose = self.purpose.clone();
        Box::pin(async move {
            let asked = tokio::time::timeout(within, ask(links, purpose, line, address, question)).await;
            asked.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
        })
    }
}
