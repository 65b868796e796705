//! Serves `/v1/functions`, and the function libraries of exports and imports.

use std::rc::Rc;
use std::sync::Arc;

use kvd_rest::functions::{FunctionsRequest, Libraries, parse, refused};
use kvd_rest::import::ImportMode;
use kvd_rest::problem::Problem;
use kvd_rest::reads::Reads;
use kvd_rest::request::Request;
use kvd_rest::response::Response;
use kvd_script::library_name;
use kvd_store::{
    Access, AuditSubject, Catalog, Charge, LibraryError, LibraryOrigin, LibraryPolicy, Principal, Store, list_libraries,
};
use kvd_types::Limit;

use super::body::RequestBody;
use super::service::Service;
use crate::functions::load;
use crate::net::timeouts::ConnectionTimer;
use crate::state::ServerState;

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
            let reads = request.response_builder.reads(Reads::Linearizable);
            let (libraries, _charge) = list(service, store, &principal, reads, timer.account.charge_for_work()).await?;
            return Ok(request.response_builder.libraries(&libraries));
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
    load(server, store, origin, sources, policy).await.map_err(problem_of)?;
    Ok(request.response_builder.done())
}

/// Returns the store's libraries, and `charge` with the memory for encoding them.
pub(super) async fn list(
    service: &Service,
    store: &Store,
    principal: &Principal,
    reads: Reads,
    mut charge: Charge,
) -> Result<(Libraries, Charge), Problem> {
    let catalog = if reads.is_local() {
        Arc::clone(&service.server.backend()?.libraries().current())
    } else {
        list_libraries(store, principal).await?
    };

    let bytes: usize = catalog.libraries().iter().map(|library| library.source.len()).sum();
    charge.reserve(BYTES_FACTOR * bytes).await?;
    charge.end_growth();
    Ok((sources(&catalog), charge))
}

/// Loads the libraries of an import. The mode selects them by name, as it selects keys.
pub(super) async fn import(
    server: &ServerState,
    store: &Store,
    origin: LibraryOrigin<'_>,
    libraries: Libraries,
    mode: ImportMode,
) -> Result<(), Problem> {
    let mut sources = Vec::from_iter(libraries.sources);
    if mode != ImportMode::Upsert {
        let catalog = list_libraries(store, origin.principal).await?;
        let exists = |name: String| catalog.libraries().iter().any(|library| library.name == name);
        sources.retain(|source| library_name(source).is_ok_and(exists) == (mode == ImportMode::Replace));
    }
    if sources.is_empty() {
        return Ok(());
    }

    let policy = if mode == ImportMode::Insert { LibraryPolicy::Append } else { LibraryPolicy::Replace };
    load(server, store, origin, sources, policy).await.map(drop).map_err(problem_of)
}

fn problem_of(error: LibraryError) -> Problem {
    match error {
        LibraryError::Refused(why) => refused(why),
        LibraryError::Store(error) => error.into(),
    }
}

/// Returns the libraries in the form that responses and backups have.
pub(crate) fn sources(catalog: &Catalog) -> Libraries {
    catalog.libraries().iter().map(|library| library.source.clone()).collect()
}
