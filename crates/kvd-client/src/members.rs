//! Chooses the server for each request, and fails over to the next server when one is unreachable or temporarily
//! unavailable.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use http::{Method, Response, StatusCode};
use hyper::body;
use kvd_rest::problem::Problem;
use tokio::time::Instant;

use crate::address::Address;
use crate::error::TRANSIENT_CODES;
use crate::exchange::{Incoming, Outgoing};
use crate::transport::{Transport, Upload};
use crate::{Error, answer, probe};

/// A server that has not responded for this long is probed before it gets a request.
const TRUSTED_FOR: Duration = Duration::from_secs(5);

/// The servers that a client can use, addressed by index. Clones share the choice of preferred server.
#[derive(Clone, Debug)]
pub(crate) struct Members {
    servers: Arc<[Transport]>,
    first: Arc<Mutex<First>>,
}

/// The preferred server, which receives each request first.
#[derive(Clone, Copy, Debug, Default)]
struct First {
    at: usize,
    /// When the server last responded. `None` if it must be probed before the next request.
    responded: Option<Instant>,
}

impl Members {
    pub(crate) fn new(servers: Vec<Transport>) -> Self {
        Members { servers: servers.into(), first: Arc::default() }
    }

    pub(crate) fn with_own_connections(&self) -> Members {
        Members {
            servers: self.servers.iter().map(Transport::with_own_connections).collect(),
            first: Arc::clone(&self.first),
        }
    }

    pub(crate) fn address(&self, at: usize) -> &Address {
        self.servers[at].address()
    }

    pub(crate) fn are_several(&self) -> bool {
        self.servers.len() > 1
    }

    /// Sends a request with failover. Returns the index of the server that responded and the complete response.
    pub(crate) async fn send(&self, outgoing: Outgoing) -> Result<(usize, Incoming), Error> {
        let mut failover = Failover::new(self, &outgoing).await;
        loop {
            let server = &self.servers[failover.at];
            let sending = match outgoing.wait() {
                // Time spent waiting on another server counts towards the wait, and not towards the request timeout.
                Some(wait) if !failover.tried.is_empty() => {
                    server.send(outgoing.with_wait(wait.saturating_sub(failover.began.elapsed())), Instant::now())
                }
                _ => server.send(outgoing.clone(), failover.began),
            };
            let outcome = sending.await;
            if let Some(end) = failover.end_with(outcome, |answer| Some(answer)) {
                return end;
            }
        }
    }

    /// Calls [`Transport::open`] with failover, and also returns the index of the server that responded.
    pub(crate) async fn open(
        &self,
        outgoing: Outgoing,
    ) -> Result<(usize, Result<Response<body::Incoming>, Incoming>), Error> {
        let mut failover = Failover::new(self, &outgoing).await;
        loop {
            let outcome = self.servers[failover.at].open(outgoing.clone(), failover.began).await;
            if let Some(end) = failover.end_with(outcome, |answer| answer.as_ref().err()) {
                return end;
            }
        }
    }

    /// Uploads to the server at index `at`. There is no failover, because a streamed body can be sent only once.
    pub(crate) async fn upload(&self, at: usize, outgoing: Outgoing, body: Upload) -> Result<Incoming, Error> {
        self.servers[at].upload(outgoing, body).await.inspect_err(|_| self.leave(at))
    }

    /// Makes the next request start at the server after `at`, which failed to respond.
    pub(crate) fn leave(&self, at: usize) {
        let mut first = self.first();
        // If a concurrent request has already failed over, advancing again would skip a server.
        if first.at == at {
            *first = First { at: (at + 1) % self.servers.len(), responded: None };
        }
    }

    /// Makes the next request check which server is ready first. Call this before a request that could otherwise be
    /// served by a member that is cut off from its cluster.
    pub(crate) fn probe_again(&self) {
        self.first().responded = None;
    }

    /// Returns the server that a request should go to first.
    pub(crate) async fn choose(&self) -> usize {
        if !self.are_several() {
            return 0;
        }

        let First { at, responded } = *self.first();
        if responded.is_some_and(|responded| responded.elapsed() < TRUSTED_FOR) {
            return at;
        }
        // Box the probe so that it does not enlarge the future of every request.
        Box::pin(probe::find_ready(&self.servers, at)).await
    }

    fn first(&self) -> MutexGuard<'_, First> {
        self.first.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The failover state of one request.
struct Failover<'m> {
    members: &'m Members,
    is_write: bool,
    is_head: bool,
    began: Instant,
    /// The index of the server to try now.
    at: usize,
    /// The index and error message of each server that has failed so far.
    tried: Vec<(usize, String)>,
    /// The most recent problem details that a server returned.
    refusal: Option<Problem>,
}

impl<'m> Failover<'m> {
    async fn new(members: &'m Members, outgoing: &Outgoing) -> Self {
        Failover {
            members,
            is_write: outgoing.is_write,
            is_head: outgoing.request.method() == Method::HEAD,
            began: Instant::now(),
            at: members.choose().await,
            tried: Vec::new(),
            refusal: None,
        }
    }

    /// Returns the final result of the request, or `None` if the next server should be tried. `as_incoming` extracts
    /// the buffered response, if any, so that it can be checked for a transient error.
    fn end_with<T>(
        &mut self,
        outcome: Result<T, Error>,
        as_incoming: impl FnOnce(&T) -> Option<&Incoming>,
    ) -> Option<Result<(usize, T), Error>> {
        let members = self.members;
        let at = self.at;
        if !members.are_several() {
            return Some(outcome.map(|answer| (at, answer)));
        }

        let reason = match &outcome {
            Ok(answer) => as_incoming(answer).and_then(|answer| self.passing(answer)),
            Err(error @ Error::NotReachable { source, .. }) if error.is_retryable() => Some(source.to_string()),
            Err(_) => None,
        };
        let Some(reason) = reason else {
            match &outcome {
                Ok(_) => *members.first() = First { at, responded: Some(Instant::now()) },
                Err(_) => members.leave(at),
            }
            return Some(outcome.map(|answer| (at, answer)));
        };

        self.tried.push((at, reason));
        self.at = (at + 1) % members.servers.len();
        (self.tried.len() == members.servers.len()).then(|| Err(self.failure()))
    }

    /// Returns the error message if the response is a transient error and the server did not execute the request.
    fn passing(&mut self, answer: &Incoming) -> Option<String> {
        if answer.status != StatusCode::SERVICE_UNAVAILABLE {
            return None;
        }
        let Some(problem) = answer::problem(answer) else {
            // A response to HEAD has no body, so only the status is available.
            return self.is_head.then(|| format!("the server returned {}", answer.status));
        };
        if !TRANSIENT_CODES.contains(&problem.code()) {
            return None;
        }

        let reason = problem.detail().to_owned();
        self.refusal = Some(problem);
        Some(reason)
    }

    /// Builds an error that lists every server and why it failed.
    fn failure(&mut self) -> Error {
        let describe = |(at, reason): &(usize, String)| format!("{}: {reason}", self.members.address(*at));
        if let Some(problem) = self.refusal.take() {
            let failures: Vec<_> = self.tried.iter().map(describe).collect();
            let problem = problem.with_detail(format!("no server can handle the request now: {}", failures.join("; ")));
            return Error::Refused { status: problem.status(), is_write: self.is_write, problem: Some(problem) };
        }

        // The last server's error becomes the source, which is displayed after the addresses.
        let (last, source) = self.tried.pop().unwrap_or_default();
        let others = self.tried.iter().map(|tried| describe(tried) + "; ");
        Error::NotReachable {
            address: others.collect::<String>() + &self.members.address(last).to_string(),
            source: source.into(),
        }
    }
}
