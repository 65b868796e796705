//! Gives the thread of scheduled backups access to the store, which only a worker thread can use.

use std::sync::Arc;

use anyhow::Context as _;
use kvd_backup::{Chunks, Origin, Source, SourceState};
use kvd_config::Config;
use kvd_store::{Context, Exporting, Principal, Store, StoreError, blocking, list_tokens};
use kvd_types::Key;
use kvd_wire::rest::authorization::UNCONFIRMED;
use kvd_wire::rest::body::Format;
use kvd_wire::rest::export::Export;
use tokio::sync::mpsc::{self, Sender, UnboundedSender};
use tracing::error;

use crate::state::{ServerState, State, backup_schedule};

/// A request for the store's state, and for an export if `exports` is set.
struct Request {
    exports: bool,
    replies: Sender<Reply>,
}

enum Reply {
    State(SourceState),
    /// Precedes the chunks of an export.
    Origin(Origin),
    Chunk(Vec<u8>),
    Failed(StoreError),
}

/// The backup thread's connection to the worker.
struct Link(UnboundedSender<Request>);

/// Checks the location and the S3 settings. This must not be called inside an async runtime.
pub fn check_backup_location(config: &Config) -> anyhow::Result<()> {
    backup_schedule(config).map_or(Ok(()), |schedule| schedule.check().context("cannot use backup.to"))
}

/// Starts the backup thread once the server is ready, and serves its requests until the worker stops.
pub(crate) async fn serve(server: &ServerState, store: &Store) {
    let Some(schedule) = &server.backups else { return };
    server.became_ready.notified().await;
    let (link, mut requests) = mpsc::unbounded_channel();
    if let Err(error) = Arc::clone(schedule).start(Box::new(Link(link))) {
        return error!("cannot start the thread for scheduled backups: {error}");
    }
    while let Some(Request { exports, replies }) = requests.recv().await {
        if !exports {
            let is_leader =
                server.state() == State::Ready && server.member().is_none_or(|member| member.cluster().is_leader());
            send(&replies, Reply::State(SourceState { store: store.epoch().to_string(), is_leader })).await;
        } else if let Err(error) = Box::pin(export(server, store, &replies)).await {
            send(&replies, Reply::Failed(error)).await;
        }
    }
}

/// Waits until the backup thread has taken the previous reply. The reply is dropped if the thread has abandoned the request.
async fn send(replies: &Sender<Reply>, reply: Reply) {
    if let Ok(room) = replies.reserve().await {
        room.send(reply);
    }
}

async fn export(server: &ServerState, store: &Store, replies: &Sender<Reply>) -> Result<(), StoreError> {
    let tokens = list_tokens(store, &server.auth).await;
    if tokens.starts_with(UNCONFIRMED) {
        return Err(StoreError::NoLeader);
    }
    let tokens = tokens.lines().any(|line| line.starts_with("[token.")).then_some(tokens);
    let origin = |revision| Reply::Origin(Origin { store: store.epoch().to_string(), revision, tokens });
    let export = Export { prefix: Key::empty(), all_databases: true, sorted: false, format: Format::Cbor };
    match store.export(&Context::new(&Principal::Anyone, &server.config.limits), export, true).await? {
        Exporting::Local { revision, first: mut next, .. } => {
            send(replies, origin(revision.0)).await;
            while let Some(chunk) = next.take() {
                send(replies, Reply::Chunk(chunk.text)).await;
                if let Some(exporter) = chunk.rest.filter(|_| !replies.is_closed()) {
                    next = Some(blocking::run(move |awaited| exporter.next_chunk(&awaited)).await??);
                }
            }
            Ok(())
        }
        Exporting::Merged(merged) => {
            send(replies, origin(merged.revisions.highest().0)).await;
            let sent =
                merged.stream(async |text| send(replies, Reply::Chunk(text)).await, || replies.is_closed()).await;
            merged.close().await;
            sent
        }
    }
}

impl Link {
    /// Returns the channel of the replies, or `None` if the worker has stopped.
    fn request(&self, exports: bool) -> Option<mpsc::Receiver<Reply>> {
        let (replies, receiver) = mpsc::channel(1);
        self.0.send(Request { exports, replies }).ok().map(|()| receiver)
    }
}

impl Source for Link {
    fn state(&self) -> Option<SourceState> {
        if let Reply::State(state) = self.request(false)?.blocking_recv()? { Some(state) } else { None }
    }

    fn export(&self) -> Result<(Origin, Chunks), String> {
        let reason = |reply| match reply {
            Some(Reply::Failed(error)) => error.to_string(),
            _ => "the server is stopping".to_owned(),
        };
        let mut replies = self.request(true).ok_or_else(|| reason(None))?;
        let origin = match replies.blocking_recv() {
            Some(Reply::Origin(origin)) => origin,
            other => return Err(reason(other)),
        };
        let next = move || match replies.blocking_recv()? {
            Reply::Chunk(chunk) => Some(Ok(chunk)),
            other => Some(Err(reason(Some(other)))),
        };
        Ok((origin, Box::new(std::iter::from_fn(next))))
    }
}
