//! FUNCTION, which every node serves itself. FCALL runs as a job, like a script.

use std::time::Duration;

use kvd_engine::Position;
use kvd_redis::{Function, Policy, glob};
use kvd_resp::encode::Output;
use kvd_resp::error::{LOADING, RespError};
use kvd_rest::functions::LIBRARIES_BYTES_MAX;
use kvd_store::{
    AuditSubject, Catalog, Context, Library, LibraryChange, LibraryError, LibraryOrigin, LibraryPolicy, Store,
    change_libraries, claims, list_libraries,
};

use crate::functions;
use crate::pubsub::channels::check_pattern;
use crate::resp::session::Session;

/// The only engine, as FUNCTION LIST and FUNCTION STATS name it.
const ENGINE: &[u8] = b"LUA";

/// The most bytes that a library or a function adds to a reply, besides its texts.
const ENTRY_BYTES: usize = 160;

/// Returns the store that has the libraries. That of a session can be a replica.
fn own_store<'s>(session: &Session<'s>) -> Result<&'s Store, RespError> {
    session.service.worker.store().ok_or(RespError::Borrowed(LOADING))
}

/// Executes a subcommand that changes the libraries, and writes its response.
pub(super) async fn change(session: &mut Session<'_>, command: Function<'_>) -> Result<(), RespError> {
    let store = own_store(session)?;
    let result = session.wait(async |session| apply(session, store, command).await).await;
    let names = result.map_err(|error| match error {
        // Redis quotes the name of an existing library only for FUNCTION LOAD. A name cannot contain a quote.
        LibraryError::Refused(text)
            if matches!(command, Function::Restore { .. }) && text.ends_with("' already exists") =>
        {
            format!("ERR {}", text.replace('\'', "")).into()
        }
        LibraryError::Refused(text) => format!("ERR {text}").into(),
        LibraryError::Store(error) => session.error(error),
    })?;

    match (command, names.first()) {
        (Function::Load { .. }, Some(name)) => {
            session.begin_response(Position::NONE);
            session.output.bulk(name.as_bytes());
        }
        _ => session.ok(),
    }
    Ok(())
}

/// Applies a change, and returns the names of the libraries that it has loaded.
async fn apply(session: &Session<'_>, store: &Store, command: Function<'_>) -> Result<Vec<String>, LibraryError> {
    let Context { principal, writer, .. } = session.context();
    let origin = LibraryOrigin { principal, writer };
    let policy_of = |policy| match policy {
        Policy::Append => LibraryPolicy::Append,
        Policy::Replace => LibraryPolicy::Replace,
        Policy::Flush => LibraryPolicy::Flush,
    };
    // A longer argument is invalid anyway, so this avoids copying all of it.
    let copy = |argument: &[u8]| argument[..argument.len().min(LIBRARIES_BYTES_MAX + 1)].to_vec();

    match command {
        Function::Load { source, policy } => {
            functions::load(session.server, store, origin, vec![copy(source)], policy_of(policy)).await
        }
        Function::Restore { payload, policy } => {
            let payload = copy(payload);
            let read = move || read_payload(&payload);
            let requested = AuditSubject::unread("libraries");
            functions::load_from(session.server, store, origin, requested, Box::new(read), policy_of(policy)).await
        }
        Function::Delete(name) => {
            let change = LibraryChange::Delete(copy(name));
            let requested = AuditSubject::named("library", name).join("replaced by", &AuditSubject::fixed("nothing"));
            change_libraries(store, origin, requested, Box::new(|| Ok(change))).await.map(|_| Vec::new())
        }
        Function::Flush => functions::load(session.server, store, origin, Vec::new(), LibraryPolicy::Flush).await,
        Function::List { .. } | Function::Dump | Function::Stats => unreachable!("`describe` executes these"),
    }
}

fn read_payload(payload: &[u8]) -> Result<Vec<Vec<u8>>, String> {
    if payload.len() > LIBRARIES_BYTES_MAX {
        return Err(format!("the payload is longer than the {LIBRARIES_BYTES_MAX} bytes that all libraries can have"));
    }
    kvd_rdb::read_libraries(payload, LIBRARIES_BYTES_MAX).map_err(|error| error.to_string())
}

/// Executes a subcommand that only reads. Writes no output if it fails.
pub(super) async fn describe(session: &mut Session<'_>, command: Function<'_>) -> Result<(), RespError> {
    let store = own_store(session)?;
    let catalog = list_libraries(store, &session.login.principal).await.map_err(|error| session.error(error))?;

    // The reply stays in memory until the client has read it.
    let bytes = reply_bytes(&catalog, command);
    session.bounded(async |_| claims::claim(bytes)).await.map_err(|no_room| session.error(no_room))?;

    match command {
        Function::List { pattern, with_code } => {
            let pattern = pattern.unwrap_or(b"*");
            check_pattern(pattern)?;
            let pattern = pattern.to_ascii_lowercase();
            let matches = |library: &&Library| glob::matches(&pattern, library.name.to_ascii_lowercase().as_bytes());
            let listed: Vec<_> = catalog.libraries().iter().filter(matches).collect();

            session.output.array(listed.len());
            for library in listed {
                write_library(&mut session.output, library, with_code);
            }
        }
        Function::Dump => {
            let sources = catalog.libraries().iter().map(|library| &library.source[..]);
            session.output.bulk(&kvd_rdb::dump_libraries(sources));
        }
        Function::Stats => {
            let running = session.service.shared.long_jobs.longest_function();
            write_stats(&mut session.output, &catalog, running);
        }
        _ => unreachable!("a change cannot be queued, and `change` executes it otherwise"),
    }
    Ok(())
}

/// Returns an upper bound on the size of the reply to a subcommand that only reads.
fn reply_bytes(catalog: &Catalog, command: Function<'_>) -> usize {
    let has_sources = matches!(command, Function::Dump | Function::List { with_code: true, .. });
    let libraries = if command == Function::Stats { &[] } else { catalog.libraries() };

    let mut bytes = 0;
    for library in libraries {
        bytes += ENTRY_BYTES + library.name.len() + if has_sources { library.source.len() } else { 0 };
        for function in &library.functions {
            bytes += ENTRY_BYTES + function.name.len() + function.description.as_ref().map_or(0, Vec::len);
        }
    }
    bytes
}

fn write_library(output: &mut Output, library: &Library, with_code: bool) {
    output.map(3 + usize::from(with_code));
    output.bulk(b"library_name");
    output.bulk(library.name.as_bytes());
    output.bulk(b"engine");
    output.bulk(ENGINE);

    output.bulk(b"functions");
    output.array(library.functions.len());
    for function in &library.functions {
        output.map(3);
        output.bulk(b"name");
        output.bulk(function.name.as_bytes());
        output.bulk(b"description");
        match &function.description {
            Some(description) => output.bulk(description),
            None => output.null(),
        }
        output.bulk(b"flags");
        output.set(function.flags.len());
        for flag in &function.flags {
            output.simple(flag);
        }
    }

    if with_code {
        output.bulk(b"library_code");
        output.bulk(&library.source);
    }
}

/// Writes the reply to FUNCTION STATS. The command of a running function lacks its keys and arguments, which the client may not
/// be allowed to see.
fn write_stats(output: &mut Output, catalog: &Catalog, running: Option<(String, Duration)>) {
    output.map(2);
    output.bulk(b"running_script");
    match running {
        Some((name, duration)) => {
            output.map(3);
            output.bulk(b"name");
            output.bulk(name.as_bytes());
            output.bulk(b"command");
            output.array(2);
            output.bulk(b"fcall");
            output.bulk(name.as_bytes());
            output.bulk(b"duration_ms");
            output.integer(duration.as_millis() as i64);
        }
        None => output.null(),
    }

    output.bulk(b"engines");
    output.map(1);
    output.bulk(ENGINE);
    output.map(2);
    output.bulk(b"libraries_count");
    output.count(catalog.libraries().len());
    output.bulk(b"functions_count");
    output.count(catalog.function_count());
}
