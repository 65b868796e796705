//! Forwards a single-partition REST request. The replica parses it again and serves it as an unpartitioned server
//! would.

use std::rc::Rc;

use bytes::Bytes;
use http::header::{ACCEPT, CONTENT_TYPE};
use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Response, StatusCode, Uri};
use kvd_atomic::LockSet;
use kvd_atomic::cbor::bytes as as_bytes;
use kvd_types::Command;
use kvd_wire::rest::body::{Format, Message};
use kvd_wire::rest::problem::Problem;
use kvd_wire::rest::reads::Reads;
use kvd_wire::rest::request::{self, Operation, Request};
use minicbor::encode::{self, Write};
use minicbor::{Decode, Decoder, Encode, Encoder, decode};
use tracing::error;

use super::wire::{has_moved, rpc_problem, text};
use crate::server::authorize::Principal;
use crate::server::execute::is_read;
use crate::server::partitions::{Group, Kind, Router, Rpc, RpcTarget, Sessions, WirePrincipal};

const CBOR: HeaderValue = HeaderValue::from_static(Format::Cbor.content_type());

/// An HTTP request forwarded to a replica.
#[derive(Encode, Decode)]
#[cfg_attr(test, derive(Debug))]
pub(in crate::server) struct Forwarded {
    /// The client's identity. `None` inside a transaction, where the sending node has already checked permissions.
    #[n(0)]
    pub(super) who: Option<WirePrincipal>,
    #[cbor(n(1), with = "text")]
    method: Method,
    #[cbor(n(2), with = "text")]
    uri: Uri,
    #[n(3)]
    pub(super) headers: Headers,
    #[cbor(n(4), with = "as_bytes")]
    body: Bytes,
    #[n(5)]
    manner: AccessKind,
    /// The keys to latch. `None` if the sender's version predates prepared locks.
    #[n(6)]
    pub(super) footprint: Option<LockSet>,
    /// The client's identity inside a transaction, used to check that its token is still valid.
    #[n(7)]
    pub(super) sender: Option<WirePrincipal>,
}

/// The kind of access that a request needs, which determines how it is routed.
#[derive(Clone, Copy, Encode, Decode)]
#[cfg_attr(test, derive(Debug))]
#[cbor(index_only)]
pub(super) enum AccessKind {
    #[n(0)]
    Read,
    #[n(1)]
    LocalRead,
    #[n(2)]
    Write,
    /// The request opens a transaction.
    #[n(3)]
    Begin,
}

/// A replica's HTTP response.
#[derive(Encode, Decode)]
#[cfg_attr(test, derive(Debug))]
pub(in crate::server) struct ForwardedResponse {
    #[cbor(n(0), with = "status")]
    status: StatusCode,
    #[n(1)]
    headers: Headers,
    #[cbor(n(2), with = "as_bytes")]
    body: Bytes,
}

/// HTTP headers, encoded as a CBOR map.
#[cfg_attr(test, derive(Debug))]
pub(super) struct Headers(pub(super) HeaderMap);

impl AccessKind {
    pub(super) fn of(command: &Command<'_>, reads: Reads) -> AccessKind {
        match command {
            _ if !is_read(command) => AccessKind::Write,
            // Only the leader evaluates the checks of a transaction.
            Command::Transaction(_) => AccessKind::Read,
            _ => AccessKind::of_read(reads),
        }
    }

    pub(super) fn is_read(self) -> bool {
        matches!(self, AccessKind::Read | AccessKind::LocalRead)
    }

    pub(super) fn of_read(reads: Reads) -> AccessKind {
        if reads.is_local() { AccessKind::LocalRead } else { AccessKind::Read }
    }
}

impl Forwarded {
    /// Wraps a client's request, keeping only the headers that affect its meaning. The client's token is not forwarded.
    pub(super) fn of(head: &Parts, body: Bytes, manner: AccessKind, footprint: LockSet) -> Forwarded {
        let matters = |name: &str| {
            matches!(name, "accept" | "content-type" | "prefer" | "range")
                || name.starts_with("if-")
                || name.starts_with("kvd-") && name != "kvd-tx"
        };
        let headers = head.headers.iter().filter(|(name, _)| matters(name.as_str()));
        let headers = Headers(headers.map(|(name, value)| (name.clone(), value.clone())).collect());
        Forwarded {
            who: None,
            method: head.method.clone(),
            uri: head.uri.clone(),
            headers,
            body,
            manner,
            footprint: Some(footprint),
            sender: None,
        }
    }

    /// Creates a request that originates on this node, with a CBOR body.
    pub(super) fn own(method: Method, url: String, body: Vec<u8>, manner: AccessKind) -> Forwarded {
        let uri = url.try_into().expect("this node built a valid URL");
        let headers = Headers(HeaderMap::from_iter([(CONTENT_TYPE, CBOR)]));
        // Latch the whole partition to begin a transaction, which pins all keys, and to commit it, because only the
        // leader knows its keys. A rollback needs no latch.
        let footprint = Some(if method == Method::DELETE { LockSet::NONE } else { LockSet::Whole });
        Forwarded { who: None, method, uri, headers, body: body.into(), manner, footprint, sender: None }
    }

    /// Sends the request and returns the partition's response unchanged, even an error response. Fails only if there is
    /// no response.
    pub(super) async fn send(&self, router: &Rc<Router>, partition: u16) -> Result<Response<Bytes>, Problem> {
        let answered = router.execute(Group::Partition(partition), self).await;
        let ForwardedResponse { status, headers, body } = answered.map_err(|failed| rpc_problem(partition, failed))?;
        let mut response = Response::new(body);
        (*response.status_mut(), *response.headers_mut()) = (status, headers.0);
        Ok(response)
    }

    /// Sends the request and returns the CBOR response body. An error response is returned as `Err`.
    pub(super) async fn fetch(mut self, router: &Rc<Router>, partition: u16) -> Result<Bytes, Problem> {
        self.headers.0.insert(ACCEPT, CBOR);
        let response = self.send(router, partition).await?;
        match response.status().is_success() {
            true => Ok(response.into_body()),
            false => Err(read_as(Format::Json, response.body())?),
        }
    }

    /// Sends the request and decodes the response body.
    pub(super) async fn message<M: Message>(self, router: &Rc<Router>, partition: u16) -> Result<M, Problem> {
        read_as(Format::Cbor, &self.fetch(router, partition).await?)
    }

    async fn answer(&self, sessions: &Sessions) -> Result<Response<Bytes>, Problem> {
        self.sender.iter().try_for_each(|who| who.check(sessions))?;
        let principal = &self.who.as_ref().map_or(Principal::Anyone, |who| who.principal(sessions));
        let Request { operation, response_builder, transaction, .. } =
            request::parse(&self.method, &self.uri, &self.headers.0, &sessions.shared.limits)?;
        let (executor, body) = (&sessions.executor, self.body.clone());
        match operation {
            Operation::Run(command) => executor.run(principal, command, response_builder, transaction).await,
            Operation::Put(put) => executor.run(principal, put.command(body), response_builder, transaction).await,
            Operation::Batch(batch) => executor.run_batch(principal, batch, body, response_builder, transaction).await,
            Operation::Rollback(rollback) => {
                executor.run(principal, rollback.command(&body)?, response_builder, None).await
            }
            Operation::DeletePrefix(prefix) => executor.delete_prefix(principal, prefix, response_builder).await,
            Operation::Begin(begin) => executor.begin(principal, begin, body, response_builder).await,
            Operation::Commit(id) => executor.commit(principal, id, response_builder).await,
            Operation::RollBack(id) => executor.roll_back(principal, id, &response_builder),
            other => {
                error!("another node forwarded a request that a partition cannot serve: {other:?}");
                Err(Problem::internal())
            }
        }
    }
}

pub(super) fn read_as<M: Message>(format: Format, body: &[u8]) -> Result<M, Problem> {
    M::decode(format, body).map_err(|error| {
        error!(%error, "cannot decode a partition's response");
        Problem::internal()
    })
}

impl Rpc for Forwarded {
    const KIND: Kind = Kind::Forwarded;
    type Response = ForwardedResponse;

    fn needs(&self) -> RpcTarget {
        match self.manner {
            AccessKind::LocalRead => RpcTarget::Any,
            AccessKind::Read | AccessKind::Write => RpcTarget::Leader,
            AccessKind::Begin => RpcTarget::LeaderForTransaction,
        }
    }

    fn footprint(&self) -> LockSet {
        self.footprint.clone().unwrap_or(LockSet::Whole)
    }

    fn is_repeatable(&self) -> bool {
        // A request that begins a transaction can be repeated, because an unused transaction times out.
        !matches!(self.manner, AccessKind::Write)
    }

    fn is_read(&self) -> bool {
        self.manner.is_read()
    }

    fn asks_for_admission(&self) -> bool {
        matches!(self.manner, AccessKind::Write)
    }

    async fn run(&self, sessions: &Sessions) -> Option<ForwardedResponse> {
        let response = match self.answer(sessions).await {
            Ok(response) => response,
            Err(problem) if has_moved(sessions, &problem) => return None,
            Err(problem) => problem.respond(&sessions.rest.next_problem_id()),
        };
        let (head, body) = response.into_parts();
        Some(ForwardedResponse { status: head.status, headers: Headers(head.headers), body })
    }
}

impl<C> Encode<C> for Headers {
    fn encode<W: Write>(&self, to: &mut Encoder<W>, _: &mut C) -> Result<(), encode::Error<W::Error>> {
        to.map(self.0.len() as u64)?;
        self.0.iter().try_for_each(|(name, value)| to.bytes(name.as_ref())?.bytes(value.as_bytes()).map(drop))
    }
}

impl<C> Decode<'_, C> for Headers {
    fn decode(from: &mut Decoder<'_>, _: &mut C) -> Result<Headers, decode::Error> {
        let count = from.map()?.ok_or_else(|| decode::Error::message("expected a definite-length map of headers"))?;
        let header = |_| {
            let name = HeaderName::from_bytes(from.bytes()?).map_err(decode::Error::message)?;
            Ok((name, HeaderValue::from_bytes(from.bytes()?).map_err(decode::Error::message)?))
        };
        (0..count).map(header).collect::<Result<_, _>>().map(Headers)
    }
}

mod status {
    use minicbor::{decode as de, encode as en};

    use super::{Decoder, Encoder, StatusCode, Write};

    pub(super) fn encode<C, W: Write>(
        status: &StatusCode,
        to: &mut Encoder<W>,
        _: &mut C,
    ) -> Result<(), en::Error<W::Error>> {
        to.u16(status.as_u16()).map(drop)
    }

    pub(super) fn decode<C>(from: &mut Decoder<'_>, _: &mut C) -> Result<StatusCode, de::Error> {
        StatusCode::from_u16(from.u16()?).map_err(de::Error::message)
    }
}
