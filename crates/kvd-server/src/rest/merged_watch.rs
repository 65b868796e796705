//! Streams the commits of one or all partitions as server-sent events. Commits are delivered as they arrive, in order within
//! each partition.

use std::future::poll_fn;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use kvd_engine::Timelines;
use kvd_rest::body::WatchLagged;
use kvd_rest::watch::{WatchPosition, write_event, write_lagged_in, write_position};
use kvd_store::{Guard, MergedWatch, Polled, STOPPING};
use kvd_types::{Epoch, Revision};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};
use tracing::error;

use super::channel_body::Writer;
use super::watch::KEEP_ALIVE_INTERVAL;
use crate::state::ServerState;

/// How soon a client is sent its updated position after commits that did not match its filter.
const PASSED_MAX: Duration = Duration::from_secs(1);

const INTERNAL_ERROR: &str = "the watch has ended: an internal error occurred (see the server's log); reconnect to \
     resume";

/// Streams commits until the client disconnects, the watch falls too far behind, its guard ends it, or the server stops.
pub(super) async fn run(
    server: Arc<ServerState>,
    mut watch: MergedWatch,
    epoch: Epoch,
    guard: Rc<Guard>,
    writer: Writer,
) {
    let comment = async |watch: &MergedWatch, text: &str| {
        let mut frame = Vec::new();
        write_position(text, &watch.event_id, &mut frame);
        writer.write(frame).await;
    };
    comment(&watch, &format!("store {epoch}")).await;

    // Poll in separate tasks, so that a client that stops reading cannot prevent a replica from closing.
    let mut polls = JoinSet::new();
    let poll = |watch: &MergedWatch, index, polls: &mut JoinSet<_>| {
        let polling = watch.poll(index, &writer.account, guard.has_token());
        polls.spawn_local(async move { (index, polling.await) });
    };
    for index in 0..watch.partitions.len() {
        poll(&watch, index, &mut polls);
    }

    let mut stops = pin!(server.member().expect("a node is a member").watches_end());
    let mut written_at = Instant::now();
    let mut has_passed = false;
    // A mirror's cut-over waits for the final position.
    let passed_max = if watch.is_for_import() { Duration::ZERO } else { PASSED_MAX };
    loop {
        let due = written_at + if has_passed { passed_max } else { KEEP_ALIVE_INTERVAL };
        let polled = tokio::select! {
            () = writer.disconnected() => return,
            () = &mut stops => return comment(&watch, STOPPING).await,
            reason = poll_fn(|context| guard.poll_end(context)) => return comment(&watch, reason).await,
            polled = timeout_at(due, polls.join_next()) => polled,
        };
        if let Some(reason) = guard.reason_to_end() {
            return comment(&watch, reason).await;
        }

        let mut frame = Vec::new();
        let mut _reserved = None;
        match polled {
            Ok(Some(Ok((
                index,
                (Ok(Polled::Events(events, reached, timelines) | Polled::Records(events, reached, timelines)), claims),
            )))) => {
                _reserved = claims;
                let timelines = Timelines(timelines.unwrap_or_default());
                let position = |revision| WatchPosition { revision, timeline: timelines.id_at(revision) };

                for (revision, event) in events {
                    watch.event_id.0[index] = position(Revision(revision));
                    write_event(&watch.event_id, &event, &mut frame);
                }
                has_passed = has_passed && frame.is_empty() || watch.event_id.0[index].revision.0 < reached;
                watch.event_id.0[index] = position(Revision(reached));
                poll(&watch, index, &mut polls);
            }
            Ok(Some(Ok((index, (Ok(Polled::Gone(oldest, _)), _))))) => {
                let revision = std::mem::replace(&mut watch.event_id.0[index], Revision(oldest - 1).into()).revision;
                let lagged = WatchLagged { revision, oldest: Revision(oldest) };
                write_lagged_in(watch.partitions.start + index as u16, lagged, &watch.event_id, &mut frame);
                return writer.write(frame).await;
            }
            // The partition has no leader. Retry it while the other partitions continue.
            Ok(Some(Ok((index, (Err(_), _))))) => poll(&watch, index, &mut polls),
            Ok(failed) => {
                error!("cannot poll a partition for a watch: {:?}", failed.and_then(Result::err));
                return comment(&watch, INTERNAL_ERROR).await;
            }
            Err(_) => {}
        }

        if frame.is_empty() && Instant::now() >= due {
            write_position(if has_passed { "nothing for this watch" } else { "quiet" }, &watch.event_id, &mut frame);
            has_passed = false;
        }
        if !frame.is_empty() {
            writer.write(frame).await;
            written_at = Instant::now();
        }
    }
}
