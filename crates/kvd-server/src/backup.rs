//! Gives the thread of scheduled backups access to the store, which only a worker thread can use.

use std::sync::Arc;

use anyhow::Context as _;
use kvd_backup::{Chunks, Error, Origin, Source, SourceState};
use kvd_config::Config;
use kvd_rest::authorization::UNCONFIRMED;
use kvd_rest::body::Format;
use kvd_rest::copies::{MIRROR_KEY, RESTORE_KEY, incomplete_copy};
use kvd_rest::export::Export;
use kvd_store::{
    Account, CLIENTS, CommandRef, Context, Exporting, Principal, Store, StoreError, list_libraries, list_tokens,
};
use kvd_types::{Command, Key, ReadOnly};
use tokio::sync::mpsc::{self, Sender, UnboundedSender};
use tokio::sync::oneshot;
use tracing::error;

use crate::rest::functions::sources;
use crate::state::{ServerState, State, backup_schedule};

/// A request from the backup thread.
enum Request {
    State(oneshot::Sender<SourceState>),
    Keys(oneshot::Sender<u64>),
    IncompleteCopy(oneshot::Sender<Result<Option<&'static str>, StoreError>>),
    Export(Sender<Reply>),
}

/// A step of an export.
enum Reply {
    /// Precedes the chunks.
    Origin(Origin),
    Chunk(Vec<u8>),
    Failed(StoreError),
}

const STOPPING: &str = "the server is stopping";

/// The backup thread's connection to the worker.
struct Link(UnboundedSender<Request>);

/// Checks the location and the S3 settings. This must not be called inside an async runtime.
pub fn check_backup_location(config: &Config) -> anyhow::Result<()> {
    backup_schedule(config).map_or(Ok(()), |schedule| schedule.check().context("cannot use backup.to"))
}

/// Starts the backup thread once the server is ready, and serves its requests until the worker stops.
pub(crate) async fn serve(server: &Arc<ServerState>, store: &Store) {
    let Some(schedule) = &server.backups else { return };
    server.became_ready.notified().await;

    let (link, mut requests) = mpsc::unbounded_channel();
    if let Err(error) = Arc::clone(schedule).start(Box::new(Link(link))) {
        return error!("cannot start the thread for scheduled backups: {error}");
    }

    // Sending a reply fails only if the thread has ended, and then there are no more requests.
    while let Some(request) = requests.recv().await {
        match request {
            Request::State(reply) => {
                let is_leader = server.member().is_none_or(|member| member.cluster().is_leader());
                let is_leader = is_leader && server.state() == State::Ready;
                _ = reply.send(SourceState { store: store.epoch().to_string(), is_leader });
            }
            Request::Keys(reply) => _ = reply.send(store.stats().await.keys),
            Request::IncompleteCopy(reply) => _ = reply.send(Box::pin(find_incomplete_copy(server, store)).await),
            // The thread sends other requests while it reads an export.
            Request::Export(replies) => {
                let server = Arc::clone(server);
                let store = store.clone();
                tokio::task::spawn_local(async move {
                    if let Err(error) = export(&server, &store, &replies).await {
                        send(&replies, Reply::Failed(error)).await;
                    }
                });
            }
        }
    }
}

/// Returns why the store has only a part of its data, if that is the case.
async fn find_incomplete_copy(server: &ServerState, store: &Store) -> Result<Option<&'static str>, StoreError> {
    let context = Context::new(&Principal::Anyone, &server.config.limits);
    let peek = async |name: &'static str| {
        let key = Key::new(name.as_bytes()).expect("the key is short");
        let executed = store.execute(&context, CommandRef::Brief(&Command::Peek { key })).await?;
        match executed.result? {
            kvd_types::Reply::Got { entry, .. } => Ok(entry.map(|entry| entry.value)),
            _ => Err(StoreError::Internal),
        }
    };

    let mode = store.read_only(&Principal::Anyone).await?;
    let has_restore_key = peek(RESTORE_KEY).await?.is_some();
    let mirror_value = peek(MIRROR_KEY).await?;
    Ok(incomplete_copy(mode.as_ref().and_then(ReadOnly::writer), has_restore_key, mirror_value.as_deref()))
}

/// Waits until the backup thread has taken the previous reply. The reply is dropped if the thread has abandoned the request.
async fn send(replies: &Sender<Reply>, reply: Reply) {
    if let Ok(permit) = replies.reserve().await {
        permit.send(reply);
    }
}

async fn export(server: &ServerState, store: &Store, replies: &Sender<Reply>) -> Result<(), StoreError> {
    let tokens = list_tokens(store, &server.auth).await;
    if tokens.starts_with(UNCONFIRMED) {
        return Err(StoreError::NoLeader);
    }
    let tokens = tokens.lines().any(|line| line.starts_with("[token.")).then_some(tokens);
    let libraries = sources(&*list_libraries(store, &Principal::Anyone).await?);

    let origin = |revision| Reply::Origin(Origin { store: store.epoch().to_string(), revision, tokens, libraries });
    let export =
        Export { prefix: Key::empty(), all_databases: true, sorted: false, format: Format::Cbor, libraries: None };
    let account = Account::new(&CLIENTS, None);
    match store.export(&Context::new(&Principal::Anyone, &server.config.limits), export, Some(&account)).await? {
        Exporting::Local { revision, first, .. } => {
            let mut next = first.map(|first| *first);
            send(replies, origin(revision.0)).await;
            while let Some((chunk, charge)) = next.take() {
                // A slow backup cannot be closed like a stalled client, so it must not keep a loan while it waits.
                drop(charge);
                send(replies, Reply::Chunk(chunk.text)).await;
                if let Some(exporter) = chunk.rest
                    && !replies.is_closed()
                {
                    next = Some(exporter.next_chunk_for(&account).await?);
                }
            }
            Ok(())
        }
        Exporting::Merged(merged) => {
            send(replies, origin(merged.revisions.highest().0)).await;
            let sent = merged
                .stream(&account, async |text| send(replies, Reply::Chunk(text)).await, || replies.is_closed())
                .await;
            merged.close().await;
            sent
        }
    }
}

impl Link {
    /// Sends a request and waits for its reply. Fails if the worker has stopped.
    fn ask<T>(&self, request: impl FnOnce(oneshot::Sender<T>) -> Request) -> Result<T, Error> {
        let (sender, receiver) = oneshot::channel();
        let reply = self.0.send(request(sender)).ok().and_then(|()| receiver.blocking_recv().ok());
        reply.ok_or_else(|| Error::Export(STOPPING.to_owned()))
    }
}

impl Source for Link {
    fn state(&self) -> Option<SourceState> {
        self.ask(Request::State).ok()
    }

    fn keys(&self) -> Result<u64, Error> {
        self.ask(Request::Keys)
    }

    fn require_whole(&self) -> Result<(), Error> {
        match self.ask(Request::IncompleteCopy)? {
            Ok(None) => Ok(()),
            Ok(Some(reason)) => Err(Error::IncompleteStore(reason)),
            Err(error) => Err(Error::Export(error.to_string())),
        }
    }

    fn export(&self) -> Result<(Origin, Chunks), String> {
        let reason = |reply| match reply {
            Some(Reply::Failed(error)) => error.to_string(),
            _ => STOPPING.to_owned(),
        };
        let (sender, mut replies) = mpsc::channel(1);
        self.0.send(Request::Export(sender)).map_err(|_| reason(None))?;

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
