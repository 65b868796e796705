//! Finds a ready server before the client sends a request that it cannot cancel.
//!
//! A request to an isolated server waits for the connect timeout or for a leader. A write cannot be moved to another
//! server in the meantime, because it might be executed twice. `GET /readyz` is safe to send to several servers and to
//! abandon.

use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use http::Uri;
use tokio::time::{Instant, timeout_at};

use crate::request;
use crate::transport::Transport;

/// The time limit for finding a ready server. It is capped at half the request timeout.
const SEARCH: Duration = Duration::from_secs(2);

/// Only the preferred server is probed during the first `1 / HEAD_START_DIVISOR` of the time limit for finding a ready
/// server.
const HEAD_START_DIVISOR: u32 = 4;

/// Returns the index of a server that is ready. If there is none, returns a server that responded, or else `preferred`.
pub(crate) async fn find_ready(servers: &[Transport], preferred: usize) -> usize {
    let began = Instant::now();
    let limit = SEARCH.min(servers[preferred].request_timeout() / 2);
    let probe = |at: usize| async move {
        let response = servers[at].send(request::report(Uri::from_static("/readyz")), began).await;
        // Ignore probe errors. If no server is usable, the caller's request will fail and report the cause.
        (at, response.ok().map(|response| response.status.is_success()))
    };

    // The preferred server gets a head start before the others are probed.
    let mut probes = FuturesUnordered::new();
    let mut responded = None;
    let others = (1..servers.len()).map(|offset| (preferred + offset) % servers.len()).collect();
    for (group, until) in [(vec![preferred], began + limit / HEAD_START_DIVISOR), (others, began + limit)] {
        probes.extend(group.into_iter().map(probe));
        while let Ok(Some((at, is_ready))) = timeout_at(until, probes.next()).await {
            match is_ready {
                Some(true) => return at,
                Some(false) => responded = responded.or(Some(at)),
                None => {}
            }
        }
    }

    responded.unwrap_or(preferred)
}
