//! KEYS, SCAN and RANDOMKEY outside a transaction. Long scans run on a blocking thread, and stop if the client disconnects.

use kvd_engine::{Awaited, Engine, Position};
use kvd_redis::{Action, Scan};
use kvd_resp::error::{RespError, refusal};
use kvd_store::{Store, blocking};
use kvd_types::Key;
use std::hash::{BuildHasher as _, RandomState};

use crate::resp::access::access_of_action;
use crate::resp::cursors::Cursors;
use crate::resp::pages::{Pages, ScanRequest, filter_by_pattern, write_keys, write_scan};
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
            let engine = engine.clone();
            let limits = session.server.config.limits.clone();
            let pattern = pattern.to_vec();
            let matching = blocking::run(move |awaited| {
                let mut worker = engine.worker();
                Pages::View(&engine, &mut worker, engine.view()?)
                    .matching(database, &limits, &pattern, || awaited.is_awaited())
            });
            Ok(Some(Blocked::reply(async { Ok(matching.await??) }, |output, keys| write_keys(output, &keys))))
        }
        Action::Scan(scan) => scan_page(session, store, engine, scan).await,
        _ => {
            let hash = RandomState::new().hash_one(());
            let key = store
                .with_worker(|worker| Pages::Visible(engine, worker).random(database, hash))
                .map_err(|error| refusal(&error))?;
            session.begin_response(Position::NONE);
            match key {
                Some(key) => session.output.bulk(key.as_bytes()),
                None => session.output.null(),
            }
            Ok(None)
        }
    }
}

async fn scan_page<'s>(
    session: &mut Session<'s>,
    store: &Store,
    engine: &Engine,
    scan: &Scan<'_>,
) -> Result<Option<Blocked<'s>>, RespError> {
    let request = ScanRequest::new(scan, session.database);
    let cursors = Cursors::of(store);
    let scanned = if scan.count <= SHORT_SCAN {
        store.with_worker(|worker| Pages::Visible(engine, worker).scan(&request, cursors))
    } else {
        let engine = engine.clone();
        let scanning = blocking::run(move |_| Pages::Visible(&engine, &mut engine.worker()).scan(&request, cursors));
        scanning.await.map_err(|error| session.error(error))?
    };
    let (next, keys) = scanned.map_err(|error| refusal(&error))?;

    let keys = match scan.pattern {
        Some(pattern) if is_long_match(pattern, &keys) => {
            let pattern = pattern.to_vec();
            // The result of a cancelled match is never used.
            let matching = blocking::run(move |awaited: Awaited| {
                filter_by_pattern(&pattern, keys, || awaited.is_awaited()).unwrap_or_default()
            });
            return Ok(Some(Blocked::reply(matching, move |output, keys| write_scan(output, next, &keys))));
        }
        Some(pattern) => filter_by_pattern(pattern, keys, || true).expect("this match cannot be cancelled"),
        None => keys,
    };

    session.begin_response(Position::NONE);
    write_scan(&mut session.output, next, &keys);
    Ok(None)
}
