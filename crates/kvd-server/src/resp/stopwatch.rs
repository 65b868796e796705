//! Times the requests of a pipeline.
//!
//! The stopwatch takes a lap whenever some requests have finished: a chunk of store commands, a batch that was forwarded to
//! partitions, or any other single request. A request's duration is that of its lap, plus the wait for the commits on which the
//! pipeline's responses depend. The time that the client takes to read responses does not count.

use std::ops::Range;
use std::time::{Duration, Instant};

use kvd_redis::{CommandSpec, Group};
use kvd_resp::parse::{Request, Requests};
use kvd_store::blocking::MANY_ITEMS;
use kvd_types::Database;

use super::access::access_of;
use super::session::Session;
use crate::activity::{Finished, RequestLabel, SeeKey};

pub(crate) struct Stopwatch {
    /// The start of the current lap. `None` for a forwarded batch, which its sender times.
    start: Option<Instant>,
    /// The index of the current lap's first request.
    first: usize,
    /// The latest command, and the indexes of the consecutive requests for it.
    run: Option<(&'static CommandSpec, Range<usize>)>,
    /// The laps that have not been recorded. `last` is separate, so that a pipeline with one lap needs no allocation.
    earlier: Vec<Lap>,
    last: Option<Lap>,
    /// The index of the latest large request whose plan has succeeded on a blocking thread, so that its arguments are valid.
    pub(crate) planned_large: Option<usize>,
}

struct Lap {
    requests: Range<usize>,
    /// The command of all the requests, if it is known without another lookup.
    spec: Option<&'static CommandSpec>,
    duration: Duration,
    /// The database of the keys. `None` for an unauthenticated client, whose arguments are not recorded.
    database: Option<Database>,
}

impl Stopwatch {
    pub(crate) fn new(start: Option<Instant>) -> Stopwatch {
        Stopwatch { start, first: 0, run: None, earlier: Vec::new(), last: None, planned_large: None }
    }

    #[inline]
    pub(crate) fn lap_start(&self) -> Option<Instant> {
        self.start
    }

    /// Returns how many of the requests before index `end` belong to the current lap.
    #[inline]
    pub(crate) fn lap_len(&self, end: usize) -> usize {
        end.saturating_sub(self.first)
    }

    /// Notes the command of a request. This is optional, and saves looking the command up again.
    #[inline]
    pub(crate) fn note(&mut self, index: usize, spec: &'static CommandSpec) {
        match &mut self.run {
            Some((latest, run)) if latest.index == spec.index && index <= run.end => run.end = index + 1,
            run => *run = Some((spec, index..index + 1)),
        }
    }

    /// Ends the current lap, because all requests before index `end` have finished.
    pub(crate) fn lap(&mut self, session: &Session<'_>, end: usize) {
        let Some(start) = self.start.as_mut() else { return };
        if end <= self.first {
            return;
        }

        let requests = self.first..end;
        let now = Instant::now();
        let run = self.run.as_ref().filter(|(_, run)| run.start <= requests.start && requests.end <= run.end);
        let database = session.queue.as_ref().map_or(session.database, |queue| queue.database);
        let lap = Lap {
            requests,
            spec: run.map(|(spec, _)| *spec),
            duration: now.saturating_duration_since(*start),
            database: (!session.login.is_unauthenticated()).then_some(database),
        };

        *start = now;
        self.first = end;
        if let Some(previous) = self.last.replace(lap) {
            self.earlier.push(previous);
        }
    }

    /// Excludes the time since `instant` from the current lap.
    pub(crate) fn exclude_since(&mut self, instant: Instant) {
        self.start = self.start.map(|start| start + instant.elapsed());
    }

    /// Records the completed laps. `waited` is the time for which their responses have waited for commits.
    pub(crate) fn record(&mut self, session: &Session<'_>, requests: &Requests, waited: Duration) {
        let Some(last) = self.last.take() else { return };
        if !waited.is_zero() {
            // The wait belongs to the completed laps, not to the requests that follow them.
            self.start = self.start.map(|start| start + waited);
        }

        let recorder = &session.service.worker.recorder;
        // The commands that are in the slow log already with this duration, or because of the shared wait.
        let mut logged = Vec::new();
        for lap in self.earlier.iter().chain([&last]) {
            if !logged.is_empty() && recorder.is_slow(lap.duration) {
                logged.clear();
            }

            let mut record = |spec: Option<&'static CommandSpec>, group: Range<usize>| {
                let keyed = spec.filter(|spec| spec.has_keys()).zip(lap.database);
                let each_key = |index, see: SeeKey<'_>| {
                    let Some((spec, database)) = keyed else { return };
                    let request = requests.get(group.start + index);
                    if request.len() > MANY_ITEMS
                        && self.planned_large == Some(group.start + index)
                        && spec.group != Group::Scripting
                    {
                        spec.each_key(&request, |key| see(database, key));
                    } else {
                        keys_of(spec, request, database, see);
                    }
                };
                let finished = Finished {
                    operation: RequestLabel::of_command(spec),
                    count: group.len(),
                    duration: lap.duration + waited,
                    client: session.client.entry.address,
                    keys: if keyed.is_some() { Some(&each_key) } else { None },
                };
                recorder.record_once(&finished, &mut logged);
            };

            match lap.spec {
                Some(spec) => record(Some(spec), lap.requests.clone()),
                None => {
                    for index in lap.requests.clone() {
                        record(kvd_redis::find(&requests.get(index)).ok(), index..index + 1);
                    }
                }
            }
        }
        self.earlier.clear();
    }
}

/// Calls `see` with the keys of a request. The request is parsed again, because a position in a malformed request can hold a
/// value instead of a key, and because COPY names a key in another database.
fn keys_of(spec: &'static CommandSpec, request: Request<'_>, database: Database, see: SeeKey<'_>) {
    let Ok(plan) = spec.plan(&request.in_database(database)) else { return };
    // A command such as GETSET runs as several commands on the same key.
    let mut first: Option<(Database, Box<[u8]>)> = None;
    access_of(&plan, database).each_key(&mut |database, key, _| match &first {
        Some((first_database, first_key)) if (*first_database, key) == (database, &**first_key) => {}
        _ => {
            first.get_or_insert_with(|| (database, key.into()));
            see(database, key);
        }
    });
}
