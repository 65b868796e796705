//! Records the requests of one worker.
//!
//! Every request is counted, and every request that can wait or do much work is timed. The GET fast paths can do neither, and
//! two clock reads would be a large part of their cost, so they time only a sample. Each sampled duration stands for the GETs
//! since the previous sample, which keeps the histogram's count equal to the number of requests.

use std::cell::Cell;
use std::hash::{BuildHasher as _, RandomState};
use std::net::SocketAddr;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use http::Method;
use kvd_redis::GET;
use kvd_store::blocking::MANY_ITEMS;
use kvd_store::timing::micros;
use kvd_types::Database;

use super::Activity;
use super::counters::WorkerCounters;
use super::label::{Protocol, RequestLabel};
use super::sampler::Sampler;
use super::slow_log::SlowKeys;

/// If the slow log's threshold is at most this duration, a GET on a fast path can exceed it, so all of them are timed.
const FAST_GETS_US_MAX: u64 = 999;

/// A function that is called with each key of a request.
pub(crate) type SeeKey<'a> = &'a mut dyn FnMut(Database, &[u8]);

/// A function that visits the keys of a group's request, given its index in the group.
type EachKey<'a> = &'a dyn Fn(usize, SeeKey<'_>);

/// A group of requests for one operation that have finished together.
pub(crate) struct Finished<'a> {
    pub(crate) operation: RequestLabel,
    pub(crate) count: usize,
    pub(crate) duration: Duration,
    pub(crate) client: Option<SocketAddr>,
    /// `None` if the requests name no keys.
    pub(crate) keys: Option<EachKey<'a>>,
}

pub(crate) struct Recorder {
    activity: Arc<Activity>,
    worker: usize,
    counters: Arc<WorkerCounters>,
    /// The fast paths, in the order of [`Protocol::ALL`].
    gets: [FastGets; 2],
    /// Samples the keys of all other requests.
    sampler: Sampler,
}

struct FastGets {
    operation: RequestLabel,
    sampler: Sampler,
    last_duration_us: Cell<u64>,
}

impl Recorder {
    pub(crate) fn new(activity: &Arc<Activity>, worker: usize) -> Recorder {
        let sampler = || Sampler::new(RandomState::new().hash_one(worker));
        let gets = [RequestLabel::of_command(Some(GET)), RequestLabel::of_key_route(&Method::GET)]
            .map(|operation| FastGets { operation, sampler: sampler(), last_duration_us: Cell::new(0) });
        let counters = Arc::clone(&activity.workers[worker]);
        Recorder { activity: Arc::clone(activity), worker, counters, gets, sampler: sampler() }
    }

    /// Adds the GETs since the last sample to their histograms, and makes the samplers take the next requests. The worker calls
    /// this at least once a second.
    pub(crate) fn rearm(&self) {
        for FastGets { operation, sampler, last_duration_us } in &self.gets {
            let counters = self.counters.of(*operation);
            if counters.untimed() > 0 {
                counters.time(last_duration_us.get(), counters.untimed());
            }
            sampler.rearm();
        }
        self.sampler.rearm();
    }

    /// Begins a group of GETs on a fast path. Returns the current time if the group is sampled.
    #[inline]
    pub(crate) fn begin_gets(&self, protocol: Protocol) -> Option<Instant> {
        self.gets[protocol as usize].sampler.is_due().then(Instant::now)
    }

    /// Ends a non-empty group of GETs on a fast path. `started` is the result of [`Recorder::begin_gets`].
    #[inline]
    pub(crate) fn end_gets(
        &self,
        protocol: Protocol,
        started: Option<Instant>,
        keys: &[&[u8]],
        origin: impl FnOnce() -> (Database, Option<SocketAddr>),
    ) {
        let gets = &self.gets[protocol as usize];
        self.counters.of(gets.operation).requests.add(keys.len());
        if let Some(started) = started {
            self.sample_gets(gets, started, keys, origin());
        }
    }

    #[cold]
    fn sample_gets(&self, gets: &FastGets, started: Instant, keys: &[&[u8]], origin: (Database, Option<SocketAddr>)) {
        let operation = gets.operation;
        let duration = started.elapsed();
        let (database, client) = origin;

        let counters = self.counters.of(operation);
        let duration_us = micros(duration);
        counters.time(duration_us, counters.untimed());
        gets.last_duration_us.set(duration_us);

        let each_key: EachKey<'_> = &|index, see| see(database, keys[index]);
        if self.activity.slow_log.is_slow(duration_us) {
            self.log_slow(
                &Finished { operation, count: keys.len(), duration, client, keys: Some(each_key) },
                &mut Vec::new(),
            );
        }
        self.sample_keys(&gets.sampler, keys.len(), each_key, self.activity.slow_log.is_slow(FAST_GETS_US_MAX));
    }

    /// Records a non-empty group of requests that were timed.
    #[inline]
    pub(crate) fn record(&self, finished: &Finished<'_>) {
        self.record_once(finished, &mut Vec::new());
    }

    /// Like [`Recorder::record`], but adds an operation to the slow log only if it is not in `logged` yet. One slow commit
    /// delays a whole pipeline, whose requests would otherwise displace all other entries.
    #[inline]
    pub(crate) fn record_once(&self, finished: &Finished<'_>, logged: &mut Vec<RequestLabel>) {
        let counters = self.counters.of(finished.operation);
        let duration_us = micros(finished.duration);
        counters.requests.add(finished.count);
        counters.time(duration_us, finished.count);

        if self.activity.slow_log.is_slow(duration_us) {
            self.log_slow(finished, logged);
        }
        if let Some(each_key) = finished.keys
            && self.sampler.is_due()
        {
            self.sample_keys(&self.sampler, finished.count, each_key, false);
        }
    }

    /// Returns whether a duration reaches the slow log's threshold.
    pub(crate) fn is_slow(&self, duration: Duration) -> bool {
        self.activity.slow_log.is_slow(micros(duration))
    }

    /// Counts a request whose duration depends on its client.
    pub(crate) fn count_untimed(&self, operation: RequestLabel) {
        self.counters.of(operation).requests.add(1);
    }

    pub(crate) fn count_http_error(&self) {
        self.counters.count_http_error();
    }

    pub(crate) fn count_resp_error(&self, message: &[u8]) {
        self.counters.count_resp_error(message);
    }

    #[cold]
    fn log_slow(&self, finished: &Finished<'_>, logged: &mut Vec<RequestLabel>) {
        let add = |requests: Range<usize>| {
            let mut keys = SlowKeys::default();
            if let Some(each_key) = finished.keys {
                for index in requests {
                    each_key(index, &mut |database, key| keys.add(database, key));
                }
            }
            self.activity.slow_log.add(finished.operation, micros(finished.duration), keys, finished.client);
        };

        if self.is_slow(Duration::ZERO) {
            // A threshold of zero asks for every request.
            for index in 0..finished.count {
                add(index..index + 1);
            }
        } else if !logged.contains(&finished.operation) {
            logged.push(finished.operation);
            add(0..finished.count);
        }
    }

    #[cold]
    fn sample_keys(&self, sampler: &Sampler, count: usize, each_key: EachKey<'_>, samples_all: bool) {
        let (picked, weight) = sampler.pick(count, samples_all);
        for index in picked {
            let mut keys = 0;
            each_key(index, &mut |database, key| {
                keys += 1;
                if keys <= MANY_ITEMS {
                    self.activity.hot_keys.offer(self.worker, (database, key), weight, |bound| sampler.below(bound));
                }
            });
        }
    }
}
