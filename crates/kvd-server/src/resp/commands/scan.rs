//! KEYS, SCAN and RANDOMKEY outside a transaction. Long scans run on a blocking thread, and stop if the client disconnects.

use std::hash::{BuildHasher as _, RandomState};
use std::sync::Arc;

use kvd_engine::{Awaited, Engine, Position};
use kvd_redis::{Action, Scan};
use kvd_resp::encode::Output;
use kvd_resp::error::{RespError, refusal};
use kvd_store::{Store, StoreError, blocking};
use kvd_types::{Error, Key, scratch};

use crate::resp::access::access_of_action;
use crate::resp::cursors::Cursors;
use crate::resp::pages::{Pages, ScanRequest, filter_by_pattern, write_scan};
use crate::resp::session::Session;
use crate::resp::session::blocked::Blocked;

/// The largest SCAN count that runs on a worker thread. Larger scans use a blocking thread.
const SHORT_SCAN: usize = 1_000;

/// The most matching work done on a worker thread, measured as pattern length times total key length.
const SHORT_MATCH: usize = 256 << 10;

/// Returns whether matching these keys against the pattern is too slow for a worker thread.
fn is_long_match(pattern: &[u8], keys: &[Key<'_>]) -> bool {
    let bytes: usize = keys.iter().map(|key| key.len()).sum();
    pattern.len().saturating_mul(bytes) > SHORT_MATCH
}

/// Executes KEYS, SCAN or RANDOMKEY.
pub(crate) async fn scan<'s>(session: &mut Session<'s>, action: &Action<'_>) -> Result<Option<Blocked<'s>>, RespError> {
    session.record_activity();
    // A scan reads the visible data, so this client's own writes must be visible first.
    session.wait_visible().await;

    let store = session.store()?;
    let database = session.database;
    let engine = session.engine(&access_of_action(action, database))?;

    match action {
        Action::Keys(pattern) => {
            let limits = session.server.config.limits.clone();
            let pattern: Arc<[u8]> = (*pattern).into();
            let matching = move |engine: &Engine, awaited: Awaited| {
                let mut worker = engine.worker();
                Pages::View(engine, &mut worker, engine.view()?)
                    .matching(database, &limits, &pattern, || awaited.is_awaited())
            };
            Ok(Some(in_background(session, engine, matching, |output, keys| keys.write(output))))
        }
        Action::Scan(scan) => scan_page(session, store, engine, scan),
        _ => {
            let hash = RandomState::new().hash_one(());
            let write = |output: &mut Output, key: Option<Key<'static>>| match key {
                Some(key) => output.bulk(key.as_bytes()),
                None => output.null(),
            };
            let key = match store.with_worker(|worker| Pages::Visible(engine, worker).random(database, hash)) {
                Err(Error::Deferred(_)) => {
                    let choose =
                        move |engine: &Engine, _| Pages::Visible(engine, &mut engine.worker()).random(database, hash);
                    return Ok(Some(in_background(session, engine, choose, write)));
                }
                result => result.map_err(|error| refusal(&error))?,
            };

            session.begin_response(Position::NONE);
            write(&mut session.output, key);
            Ok(None)
        }
    }
}

/// Runs a scan on a blocking thread, within the client's budget, and then writes its result.
fn in_background<'s, T: Send + 'static>(
    session: &Session<'s>,
    engine: &Engine,
    scan: impl Fn(&Engine, Awaited) -> Result<T, Error> + Clone + Send + 'static,
    write: impl FnOnce(&mut Output, T) + 's,
) -> Blocked<'s> {
    let account = session.account();
    let engine = engine.clone();
    let attempt = async move || {
        let engine = engine.clone();
        let scan = scan.clone();
        Ok(blocking::run_metered(move |awaited| scan(&engine, awaited)).await??)
    };

    let scanning = async move {
        // A forwarded batch already has the claims of its sender.
        let Some(account) = account else { return Ok((attempt().await?, None)) };
        let (result, claims): (Result<T, StoreError>, _) = account.bounded(attempt).await?;
        Ok((result?, Some(claims)))
    };
    Blocked::reply(scanning, |output, (result, _claims)| write(output, result))
}

fn scan_page<'s>(
    session: &mut Session<'s>,
    store: &Store,
    engine: &Engine,
    scan: &Scan<'_>,
) -> Result<Option<Blocked<'s>>, RespError> {
    let request = ScanRequest::new(scan, session.database);
    let cursors = Cursors::of(store);

    if scan.count <= SHORT_SCAN {
        let scanning = || store.with_worker(|worker| Pages::Visible(engine, worker).scan(&request, cursors));
        match scratch::briefly(session.turn_bytes, scanning) {
            Ok((next, keys)) if !scan.pattern.is_some_and(|pattern| is_long_match(pattern, &keys)) => {
                let keys = matching(scan.pattern, keys, || true);
                session.begin_response(Position::NONE);
                write_scan(&mut session.output, next, &keys);
                return Ok(None);
            }
            Ok(_) | Err(Error::Deferred(_)) => {}
            Err(error) => return Err(refusal(&error)),
        }
    }

    let request = Arc::new(request);
    let pattern: Option<Arc<[u8]>> = scan.pattern.map(Arc::from);
    let scanning = move |engine: &Engine, awaited: Awaited| {
        let (next, keys) = Pages::Visible(engine, &mut engine.worker()).scan(&request, cursors)?;
        Ok((next, matching(pattern.as_deref(), keys, || awaited.is_awaited())))
    };
    Ok(Some(in_background(session, engine, scanning, |output, (next, keys)| write_scan(output, next, &keys))))
}

/// Returns the keys that match a pattern, if there is one. The result of a cancelled match is never used.
fn matching(pattern: Option<&[u8]>, keys: Vec<Key<'static>>, continues: impl Fn() -> bool) -> Vec<Key<'static>> {
    match pattern {
        Some(pattern) => filter_by_pattern(pattern, keys, continues).unwrap_or_default(),
        None => keys,
    }
}
