//! Starts watches and exports. Errors are detected before the response starts wherever possible.

use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use http::Response;
use kvd_rest::export::Export;
use kvd_rest::partitions::EventId;
use kvd_rest::problem::Problem;
use kvd_rest::request::RequestHead;
use kvd_rest::response::ResponseBuilder;
use kvd_rest::watch::{self, Watch};
use kvd_store::{Context, Exporting, MergedExport, Principal, Store, StoreError, StoreRevision, Watching};

use super::body::{Outgoing, buffered, streamed};
use super::service::Service;
use super::watch::WatchOptions;
use super::{channel_body, functions, merged_watch};
use crate::net::timeouts::ConnectionTimer;

/// The client and the store of a streaming request.
pub(super) struct StreamRequest<'a> {
    pub(super) service: &'a Service,
    pub(super) store: &'a Store,
    pub(super) principal: &'a Rc<Principal>,
    pub(super) head: &'a RequestHead<'a>,
    pub(super) timer: &'a Rc<ConnectionTimer>,
}

/// Starts a watch, which streams until either side closes it.
pub(super) async fn watch(
    stream: StreamRequest<'_>,
    watch: Watch<'_>,
    builder: &ResponseBuilder,
    is_follower: bool,
) -> Result<Response<Outgoing>, Problem> {
    let StreamRequest { service, store, principal, head, timer } = stream;
    let filter = watch.filter.clone().into_owned();
    let Watch { base64, as_import, .. } = watch;
    let watching = match store.watch(principal, watch, |count| Ok(EventId::of_request(&head.headers, count)?)).await {
        // The leader may retain older commits than this follower. This error makes `dispatch` proxy the request.
        Err(StoreError::CommitsNotKept(_)) | Ok(Watching::Lagged(_)) if is_follower => return Err(Problem::no_leader()),
        watching => watching?,
    };

    let revision = match &watching {
        Watching::Local(watch) => StoreRevision::Whole(watch.position()),
        Watching::Merged(watch) => StoreRevision::Partitions(watch.revisions()),
        Watching::Lagged(lagged) => StoreRevision::Whole(lagged.revision),
    };
    let epoch = store.epoch_of(&revision);
    let head = with_revisions(watch::head(epoch, revision.highest()), &revision);
    if builder.is_head() {
        return Ok(head.map(|()| buffered(Bytes::new())));
    }

    let guard = service.guards.add(principal);
    let streaming = timer.stream_begins(true);
    Ok(head.map(|()| match watching {
        Watching::Local(watch) => {
            let options = WatchOptions { filter, base64, as_import, epoch };
            streamed(service.watches.begin(watch, options, guard, &timer.account, streaming))
        }
        Watching::Merged(watch) => {
            let (body, writer) = channel_body::channel(timer, streaming);
            tokio::task::spawn_local(merged_watch::run(Arc::clone(&service.server), watch, epoch, guard, writer));
            streamed(body)
        }
        Watching::Lagged(lagged) => {
            let mut event = Vec::new();
            watch::write_lagged(lagged, &mut event);
            buffered(event.into())
        }
    }))
}

/// Starts an export.
pub(super) async fn export(
    stream: StreamRequest<'_>,
    export: Export<'_>,
    builder: &ResponseBuilder,
) -> Result<Response<Outgoing>, Problem> {
    let StreamRequest { service, store, principal, timer, .. } = stream;
    let mut export = export.into_owned();
    let cx = Context {
        reads: builder.reads(service.server.reads),
        ..Context::new(principal, &service.server.config.limits)
    };

    // The export keeps the libraries, and therefore their charge, until it ends.
    let mut libraries_charge = None;
    if export.libraries.is_some() {
        let (libraries, charge) = functions::list(service, store, principal, cx.reads, timer.account.charge()).await?;
        export.libraries = Some(Arc::new(libraries));
        libraries_charge = Some(charge);
    }
    let exporting = store.export(&cx, export.clone(), (!builder.is_head()).then_some(&timer.account)).await?;

    let (revision, databases) = match &exporting {
        Exporting::Local { revision, databases, .. } => (StoreRevision::Whole(*revision), *databases),
        Exporting::Merged(merged) => (StoreRevision::Partitions(merged.revisions.clone()), merged.databases),
    };
    let head = with_revisions(export.head(store.epoch_of(&revision), revision.highest(), databases), &revision);

    let streaming = || service.export_begins(principal, timer, cx.reads);
    let body = match exporting {
        Exporting::Local { first, .. } => first.map(|first| {
            let (body, writer) = channel_body::channel(timer, streaming());
            tokio::task::spawn_local(async move {
                let _libraries_charge = libraries_charge;
                super::export::run(*first, writer).await;
            });
            streamed(body)
        }),
        Exporting::Merged(merged) if builder.is_head() => {
            merged.close().await;
            None
        }
        Exporting::Merged(merged) => {
            let (body, writer) = channel_body::channel(timer, streaming());
            tokio::task::spawn_local(async move {
                let _libraries_charge = libraries_charge;
                let mut charge = writer.account.charge_for_data();
                merged.keep_alive_during(charge.insist(MergedExport::MEMORY_BYTES)).await;
                charge.end_growth();

                if let Err(error) = merged
                    .stream(&writer.account, async |text| writer.write(text).await, || writer.is_disconnected())
                    .await
                {
                    writer.abort(error).await;
                }
                drop(writer);
                merged.close().await;
            });
            Some(streamed(body))
        }
    };

    Ok(match body {
        Some(body) => head.map(|()| body),
        None => head.map(|()| buffered(Bytes::new())),
    })
}

/// Adds the `Kvd-Revisions` header if the result comes from partitions.
pub(super) fn with_revisions<B>(mut response: Response<B>, revision: &StoreRevision) -> Response<B> {
    if let StoreRevision::Partitions(revisions) = revision {
        revisions.add_to(response.headers_mut());
    }
    response
}
