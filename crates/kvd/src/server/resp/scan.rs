//! KEYS, SCAN and RANDOMKEY outside a transaction. Long scans run on a blocking thread.

use std::io;

use kvd_engine::{Awaited, Engine, Position};
use kvd_resp::commands::Scan;
use kvd_resp::error::{RespError, refusal};
use kvd_resp::glob;
use kvd_types::Key;

use super::connection::Connection;
use super::cursors::Cursors;
use super::pages::{Pages, filter_by_pattern, write_keys, write_scan};
use crate::server::authorize;
use crate::server::blocking::{self, Failed};

/// The largest SCAN count that runs on a worker thread. Larger scans use a blocking thread.
const SHORT_SCAN: usize = 1_000;

/// The most matching work done on a worker thread, measured as pattern length times total key length.
const SHORT_MATCH: usize = 256 << 10;

/// Returns whether matching these keys against the pattern is too slow for a worker thread.
fn is_long_match(pattern: &[u8], keys: &[Key<'_>]) -> bool {
    let bytes: usize = keys.iter().map(|key| key.len()).sum();
    pattern.len().saturating_mul(bytes) > SHORT_MATCH
}

impl<'s> Connection<'s> {
    /// Updates CLIENT LIST, and waits until this client's own writes are visible so that the scan sees them.
    async fn before_scan(&mut self) {
        self.record_activity();
        self.wait_visible().await;
    }

    /// Authorizes a scan of all keys that a pattern can match, and returns the store. The store must already be loaded.
    fn authorize_scan(&self, pattern: &[u8]) -> Result<&'s Engine, RespError> {
        let inside = self.authorize(&authorize::Permission::Scan(self.database, glob::literal_prefix(pattern)))?;
        Ok(&inside.opened().engine)
    }

    pub(super) async fn scan(&mut self, wanted: &Scan<'_>) -> io::Result<()> {
        self.before_scan().await;
        let session = self.session;
        let engine = match self.authorize_scan(wanted.pattern.unwrap_or_default()) {
            Ok(engine) => engine,
            Err(refusal) => {
                self.write_error(&refusal);
                return Ok(());
            }
        };
        let cursors = Cursors::of(&session.shared);
        let (database, cursor, count) = (self.database, wanted.cursor, wanted.count);
        let scanned = if count <= SHORT_SCAN {
            Ok(session
                .executor
                .with_worker(engine, |worker| Pages::Visible(engine, worker).scan(database, cursor, count, cursors)))
        } else {
            let engine = engine.clone();
            blocking::run(move |_| Pages::Visible(&engine, &mut engine.worker()).scan(database, cursor, count, cursors))
                .await
        };
        let scanned = match scanned {
            Ok(Ok((next, _))) if wanted.is_of_other_type => Ok(Ok((next, Vec::new()))),
            Ok(Ok((next, keys))) => self.choose(wanted.pattern, keys).await?.map(|keys| Ok((next, keys))),
            failed => failed,
        };
        self.begin_response(Position::NONE);
        match scanned {
            Ok(Ok((next, keys))) => write_scan(&mut self.output, next, &keys),
            Ok(Err(error)) => self.output.error(&refusal(&error)),
            Err(failed) => self.output.error(&RespError::from(failed)),
        }
        Ok(())
    }

    /// Filters keys by a pattern, on a blocking thread if that takes long.
    async fn choose(
        &self,
        pattern: Option<&[u8]>,
        keys: Vec<Key<'static>>,
    ) -> io::Result<Result<Vec<Key<'static>>, Failed>> {
        let Some(pattern) = pattern else { return Ok(Ok(keys)) };
        if !is_long_match(pattern, &keys) {
            return Ok(Ok(filter_by_pattern(pattern, keys, || true).expect("this match cannot be cancelled")));
        }
        let pattern = pattern.to_vec();
        // The result of a cancelled match is never used.
        let choosing =
            move |awaited: Awaited| filter_by_pattern(&pattern, keys, || awaited.is_awaited()).unwrap_or_default();
        self.run_blocking(choosing).await
    }

    pub(super) async fn keys(&mut self, pattern: &[u8]) -> io::Result<()> {
        self.before_scan().await;
        let (engine, limits) = match self.authorize_scan(pattern) {
            Ok(engine) => (engine.clone(), self.session.shared.limits.clone()),
            Err(refusal) => {
                self.write_error(&refusal);
                return Ok(());
            }
        };
        let (database, pattern) = (self.database, pattern.to_vec());
        let matching = move |awaited: Awaited| {
            let mut worker = engine.worker();
            Pages::View(&engine, &mut worker, engine.view()?)
                .matching(database, &limits, &pattern, || awaited.is_awaited())
        };
        let found = self.run_blocking(matching).await?;
        self.begin_response(Position::NONE);
        match found {
            Ok(Ok(keys)) => write_keys(&mut self.output, &keys),
            Ok(Err(error)) => self.output.error(&refusal(&error)),
            Err(failed) => self.output.error(&RespError::from(failed)),
        }
        Ok(())
    }

    pub(super) async fn random_key(&mut self) -> io::Result<()> {
        self.before_scan().await;
        let session = self.session;
        let engine = match self.authorize_scan(b"") {
            Ok(engine) => engine,
            Err(refusal) => {
                self.write_error(&refusal);
                return Ok(());
            }
        };
        let found = match getrandom::u64() {
            Ok(hash) => session
                .executor
                .with_worker(engine, |worker| Pages::Visible(engine, worker).random(self.database, hash))
                .map_err(|error| refusal(&error)),
            Err(error) => Err(format!("ERR cannot get random numbers from the operating system: {error}").into()),
        };
        self.begin_response(Position::NONE);
        match found {
            Ok(Some(key)) => self.output.bulk(key.as_bytes()),
            Ok(None) => self.output.null(),
            Err(text) => self.output.error(&text),
        }
        Ok(())
    }
}
