//! Servers that each serve any request: which one is asked first, and when the next one is. Knows of an answer only whether
//! another server may have a better one.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use http::{Method, Response, StatusCode};
use hyper::body;
use kvd_wire::rest::problem::Problem;
use tokio::time::Instant;

use crate::address::Address;
use crate::error::PASSING;
use crate::transport::{Incoming, Outgoing, Transport, Upload};
use crate::{Error, answer, probe};

/// A server that has not responded for this long is probed before it gets a request.
const TRUSTED_FOR: Duration = Duration::from_secs(5);

/// All servers of a client, by their index. Clones share what is known of them.
#[derive(Clone, Debug)]
pub(crate) struct Members {
    servers: Arc<[Transport]>,
    first: Arc<Mutex<First>>,
}

/// The server that is asked first.
#[derive(Clone, Copy, Debug, Default)]
struct First {
    at: usize,
    /// When it last responded. `None` if it has not been used yet, or is in doubt.
    responded: Option<Instant>,
}

impl Members {
    pub(crate) fn new(servers: Vec<Transport>) -> Self {
        Members { servers: servers.into(), first: Arc::default() }
    }

    pub(crate) fn address(&self, at: usize) -> &Address {
        self.servers[at].address()
    }

    pub(crate) fn are_several(&self) -> bool {
        self.servers.len() > 1
    }

    /// The whole answer, and whose it is.
    pub(crate) async fn send(&self, outgoing: Outgoing) -> Result<(usize, Incoming), Error> {
        let mut round = Round::new(self, &outgoing).await;
        loop {
            let outcome = self.servers[round.at].send(outgoing.clone(), round.began).await;
            if let Some(end) = round.end_with(outcome, |answer| Some(answer)) {
                return end;
            }
        }
    }

    /// As [`Transport::open`], and whose answer it is.
    pub(crate) async fn open(
        &self,
        outgoing: Outgoing,
    ) -> Result<(usize, Result<Response<body::Incoming>, Incoming>), Error> {
        let mut round = Round::new(self, &outgoing).await;
        loop {
            let outcome = self.servers[round.at].open(outgoing.clone(), round.began).await;
            if let Some(end) = round.end_with(outcome, |answer| answer.as_ref().err()) {
                return end;
            }
        }
    }

    /// The whole answer of one server: a body that is read while it is sent can't be sent to another one.
    pub(crate) async fn upload(&self, at: usize, outgoing: Outgoing, body: Upload) -> Result<Incoming, Error> {
        self.servers[at].upload(outgoing, body).await.inspect_err(|_| self.leave(at))
    }

    /// Has the next request begin at another server than this one, whose answer did not come.
    pub(crate) fn leave(&self, at: usize) {
        let mut first = self.first();
        // If another request has moved on already, this one must not skip a server.
        if first.at == at {
            *first = First { at: (at + 1) % self.servers.len(), responded: None };
        }
    }

    /// Makes the next request probe the servers. Needed before a request that a server answers even when it is cut off.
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
        // Boxed, so that the future of every request does not grow by its size.
        Box::pin(probe::find_ready(&self.servers, at)).await
    }

    fn first(&self) -> MutexGuard<'_, First> {
        self.first.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A request on its way from server to server.
struct Round<'m> {
    members: &'m Members,
    is_write: bool,
    is_head: bool,
    began: Instant,
    /// The server whose turn it is.
    at: usize,
    /// Those that were asked in vain, and why.
    tried: Vec<(usize, String)>,
    /// The last reason that a server gave itself.
    refusal: Option<Problem>,
}

impl<'m> Round<'m> {
    async fn new(members: &'m Members, outgoing: &Outgoing) -> Self {
        Round {
            members,
            is_write: outgoing.is_write,
            is_head: outgoing.request.method() == Method::HEAD,
            began: Instant::now(),
            at: members.choose().await,
            tried: Vec::new(),
            refusal: None,
        }
    }

    /// What the request has come to; none where it is the next server's turn. `whole` is an answer that may be a refusal.
    fn end_with<T>(
        &mut self,
        outcome: Result<T, Error>,
        whole: impl FnOnce(&T) -> Option<&Incoming>,
    ) -> Option<Result<(usize, T), Error>> {
        let (members, at) = (self.members, self.at);
        if !members.are_several() {
            return Some(outcome.map(|answer| (at, answer)));
        }
        let why = match &outcome {
            Ok(answer) => whole(answer).and_then(|answer| self.passing(answer)),
            Err(error @ Error::NotReachable { source, .. }) if error.is_retryable() => Some(source.to_string()),
            Err(_) => None,
        };
        let Some(why) = why else {
            match &outcome {
                Ok(_) => *members.first() = First { at, responded: Some(Instant::now()) },
                Err(_) => members.leave(at),
            }
            return Some(outcome.map(|answer| (at, answer)));
        };
        self.tried.push((at, why));
        self.at = (at + 1) % members.servers.len();
        (self.tried.len() == members.servers.len()).then(|| Err(self.failure()))
    }

    /// Why a server did nothing, where that passes.
    fn passing(&mut self, answer: &Incoming) -> Option<String> {
        if answer.status != StatusCode::SERVICE_UNAVAILABLE {
            return None;
        }
        let Some(problem) = answer::problem(answer) else {
            // An answer to HEAD has no body that could say more.
            return self.is_head.then(|| format!("the server answered {}", answer.status));
        };
        if !PASSING.contains(&problem.code()) {
            return None;
        }
        let why = problem.detail().to_owned();
        self.refusal = Some(problem);
        Some(why)
    }

    /// Names every server with its reason.
    fn failure(&mut self) -> Error {
        let told = |(at, why): &(usize, String)| format!("{}: {why}", self.members.address(*at));
        if let Some(problem) = self.refusal.take() {
            let all: Vec<_> = self.tried.iter().map(told).collect();
            let problem = problem.with_detail(format!("no server can do this now: {}", all.join("; ")));
            return Error::Refused { status: problem.status(), is_write: self.is_write, problem: Some(problem) };
        }
        // The last reason is the source, which is shown behind the addresses.
        let (last, source) = self.tried.pop().unwrap_or_default();
        let others = self.tried.iter().map(|tried| told(tried) + "; ");
        Error::NotReachable {
            address: others.collect::<String>() + &self.members.address(last).to_string(),
            source: source.into(),
        }
    }
}
