//! Serves `/v1/functions`.

use std::rc::Rc;
use std::sync::Arc;

use kvd_rest::functions::{FunctionsRequest, Libraries, parse, refused};
use kvd_rest::problem::Problem;
use kvd_rest::reads::Reads;
use kvd_rest::request::Request;
use kvd_rest::response::Response;
use kvd_store::{Access, AuditSubject, Catalog, LibraryError, LibraryOrigin, LibraryPolicy, Principal, list_libraries};
use kvd_types::Limit;

use super::body::RequestBody;
use super::service::Service;
use crate::functions::load;
use crate::net::timeouts::ConnectionTimer;

/// The most memory that encoding or parsing a list of libraries needs for each of its bytes, and for each of its libraries.
const BYTES_FACTOR: usize = 5;
const LIBRARY_OVERHEAD_BYTES: usize = 128;

pub(super) async fn serve(
    service: &Service,
    operation: FunctionsRequest,
    request: &Request<'_>,
    (body, timer): (&mut RequestBody, &ConnectionTimer),
    mut principal: Rc<Principal>,
) -> Result<Response, Problem> {
    let server = &*service.server;
    if operation == FunctionsRequest::List {
        principal.authorize(&Access::Transaction)?;
    } else {
        principal.authorize_unread(&Access::Libraries(&AuditSubject::unread("libraries")))?;
    }
    let store = service.worker.store().filter(|store| store.is_ready()).ok_or_else(|| server.loading())?;

    let policy = match operation {
        FunctionsRequest::Set => LibraryPolicy::Flush,
        FunctionsRequest::Add => LibraryPolicy::Replace,
        FunctionsRequest::List => {
            let catalog = if request.response_builder.reads(Reads::Linearizable).is_local() {
                Arc::clone(&server.backend()?.libraries().current())
            } else {
                list_libraries(store, &principal).await?
            };
            let bytes: usize = catalog.libraries().iter().map(|library| library.source.len()).sum();
            let mut charge = timer.account.charge_for_work();
            charge.reserve(BYTES_FACTOR * bytes).await?;
            return Ok(request.response_builder.libraries(&sources(&catalog)));
        }
    };

    let (text, mut charge) = service.read_body(body, Limit::BatchBytes, timer, &mut principal).await?;
    let commas = text.iter().filter(|byte| **byte == b',').count();
    charge.reserve(BYTES_FACTOR * text.len() + LIBRARY_OVERHEAD_BYTES * commas).await?;
    let sources = match parse(&text) {
        Ok(libraries) => Vec::from_iter(libraries.sources),
        Err(problem) => {
            principal.authorize(&Access::Libraries(&AuditSubject::unread("libraries")))?;
            return Err(problem);
        }
    };

    let origin = LibraryOrigin { principal: &principal, writer: request.writer };
    match load(server, store, origin, sources, policy).await {
        Ok(_) => Ok(request.response_builder.done()),
        Err(LibraryError::Refused(why)) => Err(refused(why)),
        Err(LibraryError::Store(error)) => Err(error.into()),
    }
}

/// Returns the libraries in the form that responses and backups have.
pub(crate) fn sources(catalog: &Catalog) -> Libraries {
    catalog.libraries().iter().map(|library| library.source.clone()).collect()
}
