//! A request that one partition answers. The replica reads it again, and answers as a server without partitions does.

use std::rc::Rc;

use bytes::Bytes;
use http::header::{ACCEPT, CONTENT_TYPE};
use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Response, StatusCode, Uri};
use kvd_atomic::Footprint;
use kvd_atomic::cbor::bytes as as_bytes;
use kvd_types::Command;
use kvd_wire::rest::body::{Format, Message};
use kvd_wire::rest::problem::Problem;
use kvd_wire::rest::reads::Reads;
use kvd_wire::rest::request::{self, Operation, Request};
use minicbor::encode::{self, Write};
use minicbor::{Decode, Decoder, Encode, Encoder, decode};
use tracing::error;

use super::sent::{has_moved, text, unanswered};
use crate::server::door::Principal;
use crate::server::execute::is_read;
use crate::server::partitions::{Group, Kind, Needs, Router, Sessions, Who, Work};

const CBOR: HeaderValue = HeaderValue::from_static(Format::Cbor.content_type());

/// A request for a replica.
#[derive(Encode, Decode)]
#[cfg_attr(test, derive(Debug))]
pub(in crate::server) struct Forwarded {
    /// None in a transaction: the node that sends it has judged the rights.
    #[n(0)]
    pub(super) who: Option<Who>,
    #[cbor(n(1), with = "text")]
    method: Method,
    #[cbor(n(2), with = "text")]
    uri: Uri,
    #[n(3)]
    pub(super) headers: Headers,
    #[cbor(n(4), with = "as_bytes")]
    body: Bytes,
    #[n(5)]
    manner: Manner,
    /// None from a version that did not know holds.
    #[n(6)]
    pub(super) footprint: Option<Footprint>,
    /// In a transaction: the client, whose token must still be known.
    #[n(7)]
    pub(super) sender: Option<Who>,
}

/// What the router has to know of a request.
#[derive(Clone, Copy, Encode, Decode)]
#[cfg_attr(test, derive(Debug))]
#[cbor(index_only)]
pub(super) enum Manner {
    #[n(0)]
    Read,
    #[n(1)]
    LocalRead,
    #[n(2)]
    Write,
    /// It opens a transaction.
    #[n(3)]
    Begin,
}

/// The answer of a replica.
#[derive(Encode, Decode)]
#[cfg_attr(test, derive(Debug))]
pub(in crate::server) struct Answered {
    #[cbor(n(0), with = "status")]
    status: StatusCode,
    #[n(1)]
    headers: Headers,
    #[cbor(n(2), with = "as_bytes")]
    body: Bytes,
}

/// Names and values in turn.
#[cfg_attr(test, derive(Debug))]
pub(super) struct Headers(pub(super) HeaderMap);

impl Manner {
    pub(super) fn of(command: &Command<'_>, reads: Reads) -> Manner {
        match command {
            _ if !is_read(command) => Manner::Write,
            // Only the leader evaluates the checks of a transaction.
            Command::Transaction(_) => Manner::Read,
            _ => Manner::of_read(reads),
        }
    }

    pub(super) fn is_read(self) -> bool {
        matches!(self, Manner::Read | Manner::LocalRead)
    }

    pub(super) fn of_read(reads: Reads) -> Manner {
        if reads.is_local() { Manner::LocalRead } else { Manner::Read }
    }
}

impl Forwarded {
    /// A client's request, with the headers that say what is to be done. Its token stays on this node.
    pub(super) fn of(head: &Parts, body: Bytes, manner: Manner, footprint: Footprint) -> Forwarded {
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

    /// A request of this node. Its body is CBOR.
    pub(super) fn own(method: Method, url: String, body: Vec<u8>, manner: Manner) -> Forwarded {
        let uri = url.try_into().expect("this node has written the URL");
        let headers = Headers(HeaderMap::from_iter([(CONTENT_TYPE, CBOR)]));
        // A begin pins all keys, and only the leader knows those of a commit. A rollback needs none.
        let footprint = Some(if method == Method::DELETE { Footprint::NONE } else { Footprint::Whole });
        Forwarded { who: None, method, uri, headers, body: body.into(), manner, footprint, sender: None }
    }

    /// Returns the answer of a partition as it is, a refusal too.
    ///
    /// # Errors
    /// There is none.
    pub(super) async fn send(&self, router: &Rc<Router>, partition: u16) -> Result<Response<Bytes>, Problem> {
        let answered = router.ask(Group::Partition(partition), self).await;
        let Answered { status, headers, body } = answered.map_err(|failed| unanswered(partition, failed))?;
        let mut response = Response::new(body);
        (*response.status_mut(), *response.headers_mut()) = (status, headers.0);
        Ok(response)
    }

    /// The same for an answer that this node reads: returns its body, which is CBOR.
    ///
    /// # Errors
    /// There is none, or it is a refusal.
    pub(super) async fn fetch(mut self, router: &Rc<Router>, partition: u16) -> Result<Bytes, Problem> {
        self.headers.0.insert(ACCEPT, CBOR);
        let response = self.send(router, partition).await?;
        match response.status().is_success() {
            true => Ok(response.into_body()),
            false => Err(read_as(Format::Json, response.body())?),
        }
    }

    /// The same, and reads it.
    ///
    /// # Errors
    /// As `fetch`.
    pub(super) async fn message<M: Message>(self, router: &Rc<Router>, partition: u16) -> Result<M, Problem> {
        read_as(Format::Cbor, &self.fetch(router, partition).await?)
    }

    async fn answer(&self, sessions: &Sessions) -> Result<Response<Bytes>, Problem> {
        self.sender.iter().try_for_each(|who| who.check(sessions))?;
        let principal = &self.who.as_ref().map_or(Principal::Anyone, |who| who.principal(sessions));
        let Request { operation, answer, transaction, .. } =
            request::parse(&self.method, &self.uri, &self.headers.0, &sessions.shared.limits)?;
        let (executor, body) = (&sessions.executor, self.body.clone());
        match operation {
            Operation::Run(command) => executor.run(principal, command, answer, transaction).await,
            Operation::Put(put) => executor.run(principal, put.command(body), answer, transaction).await,
            Operation::Batch(batch) => executor.run_batch(principal, batch, body, answer, transaction).await,
            Operation::Rollback(rollback) => executor.run(principal, rollback.command(&body)?, answer, None).await,
            Operation::DeletePrefix(prefix) => executor.delete_prefix(principal, prefix, answer).await,
            Operation::Begin(begin) => executor.begin(principal, begin, body, answer).await,
            Operation::Commit(id) => executor.commit(principal, id, answer).await,
            Operation::RollBack(id) => executor.roll_back(principal, id, &answer),
            other => {
                error!("another node has sent a request that no partition answers: {other:?}");
                Err(Problem::internal())
            }
        }
    }
}

pub(super) fn read_as<M: Message>(format: Format, body: &[u8]) -> Result<M, Problem> {
    M::decode(format, body).map_err(|error| {
        error!(%error, "the answer of a partition is not understood");
        Problem::internal()
    })
}

impl Work for Forwarded {
    const KIND: Kind = Kind::Forwarded;
    type Done = Answered;

    fn needs(&self) -> Needs {
        match self.manner {
            Manner::LocalRead => Needs::Any,
            Manner::Read | Manner::Write => Needs::Leader,
            Manner::Begin => Needs::LeaderForLong,
        }
    }

    fn footprint(&self) -> Footprint {
        self.footprint.clone().unwrap_or(Footprint::Whole)
    }

    fn is_repeatable(&self) -> bool {
        // A transaction that nobody uses ends by itself.
        !matches!(self.manner, Manner::Write)
    }

    fn is_read(&self) -> bool {
        self.manner.is_read()
    }

    fn asks_for_admission(&self) -> bool {
        matches!(self.manner, Manner::Write)
    }

    async fn run(&self, sessions: &Sessions) -> Option<Answered> {
        let response = match self.answer(sessions).await {
            Ok(response) => response,
            Err(problem) if has_moved(sessions, &problem) => return None,
            Err(problem) => problem.respond(&sessions.rest.next_problem_id()),
        };
        let (head, body) = response.into_parts();
        Some(Answered { status: head.status, headers: Headers(head.headers), body })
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
        let count = from.map()?.ok_or_else(|| decode::Error::message("headers are counted"))?;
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
