//! The RPC that carries one REST request to the leader of a partition on another node.

use bytes::Bytes;
use http::header::{ACCEPT, CONTENT_TYPE};
use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, Uri};
use kvd_rest::body::{Format, Message, encode_begin};
use kvd_rest::problem::Problem;
use kvd_rest::request::RequestHead;
use kvd_rest::response::{HeaderLines, Response};
use kvd_rest::transaction::{KVD_TX, Mode, PATH, TransactionId};
use kvd_two_phase::LockSet;
use kvd_two_phase::cbor::bytes as as_bytes;
use kvd_types::Database;
use minicbor::encode::{self, Write};
use minicbor::{Decode, Decoder, Encode, Encoder, decode};
use tracing::error;

use super::text;
use crate::access::Access;
use crate::context::Context;
use crate::error::StoreError;
use crate::partitioned::rpc::{Kind, Repetition, Rpc, RpcTarget, WirePrincipal};

const CBOR: HeaderValue = HeaderValue::from_static(Format::Cbor.content_type());

/// An HTTP request forwarded to a replica.
#[derive(Debug, Encode, Decode)]
pub struct Forwarded {
    /// The client's identity. `None` inside a transaction, where the sending node has already checked permissions.
    #[n(0)]
    pub principal: Option<WirePrincipal>,
    #[cbor(n(1), with = "text")]
    pub method: Method,
    #[cbor(n(2), with = "text")]
    pub uri: Uri,
    #[n(3)]
    pub headers: Headers,
    #[cbor(n(4), with = "as_bytes")]
    pub body: Bytes,
    #[n(5)]
    kind: AccessKind,
    /// The keys to latch.
    #[n(6)]
    pub(crate) locks: LockSet,
    /// The client's identity inside a transaction, used to check that its token is still valid.
    #[n(7)]
    pub sender: Option<WirePrincipal>,
}

/// The kind of access that a request needs, which determines how it is routed.
#[derive(Clone, Copy, Debug, Encode, Decode)]
#[cbor(index_only)]
pub(crate) enum AccessKind {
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
#[derive(Debug, Encode, Decode)]
pub struct ForwardedResponse {
    #[cbor(n(0), with = "status")]
    status: StatusCode,
    #[cbor(n(1), with = "lines")]
    headers: HeaderLines,
    #[cbor(n(2), with = "as_bytes")]
    body: Bytes,
}

/// HTTP headers, encoded as a CBOR map.
#[derive(Debug)]
pub struct Headers(pub HeaderMap);

impl Forwarded {
    /// Wraps a client's request, keeping only the headers that affect its meaning. The client's token is not forwarded.
    /// `subtransaction` is the ID that the client's transaction has in the partition, if it has one.
    pub fn new(
        head: &RequestHead<'_>,
        body: Bytes,
        cx: &Context<'_>,
        access: &Access<'_>,
        subtransaction: Option<TransactionId>,
    ) -> Forwarded {
        let matters = |name: &str| {
            matches!(name, "accept" | "content-type" | "prefer" | "range")
                || name.starts_with("if-")
                || name.starts_with("kvd-") && name != "kvd-tx"
        };

        let (uri, mut headers) = head.to_parts(|name| matters(name.as_str()));
        headers.extend(subtransaction.map(|id| {
            (HeaderName::from_static(KVD_TX), id.to_string().try_into().expect("an ID is a valid header value"))
        }));

        let kind = if access.writes() {
            AccessKind::Write
        } else if cx.reads.is_local() {
            AccessKind::LocalRead
        } else {
            AccessKind::Read
        };

        let mut principal = Some(WirePrincipal::of(cx.principal));
        let mut sender = None;
        let mut locks = LockSet::NONE;
        match cx.transaction {
            None => access.add_locks(&mut locks),
            // No latch is needed, because reads use the snapshot that was pinned when the transaction began, and writes are
            // buffered until the commit.
            Some(_) => sender = principal.take(),
        }

        let method = head.method.clone();
        Forwarded { principal, method, uri, headers: Headers(headers), body, kind, locks, sender }
    }

    /// Creates the request that begins a subtransaction.
    pub fn begin(mode: Mode, database: Option<Database>) -> Forwarded {
        let url = database.map_or(PATH.to_owned(), |database| format!("{PATH}?db={database}"));
        Forwarded::internal(Method::POST, url, encode_begin(mode, Format::Cbor), AccessKind::Begin)
    }

    /// Creates the request that commits a subtransaction.
    pub fn commit(id: TransactionId, client: &WirePrincipal) -> Forwarded {
        let request = Forwarded::internal(Method::POST, format!("{PATH}/{id}/commit"), Vec::new(), AccessKind::Write);
        Forwarded { sender: Some(client.clone()), ..request }
    }

    /// Creates the request that rolls a subtransaction back. It needs no latch.
    pub fn roll_back(id: TransactionId) -> Forwarded {
        let request = Forwarded::internal(Method::DELETE, format!("{PATH}/{id}"), Vec::new(), AccessKind::Write);
        Forwarded { locks: LockSet::NONE, ..request }
    }

    fn internal(method: Method, url: String, body: Vec<u8>, kind: AccessKind) -> Forwarded {
        let uri = url.try_into().expect("this node built a valid URL");
        let headers = Headers(HeaderMap::from_iter([(CONTENT_TYPE, CBOR), (ACCEPT, CBOR)]));
        // Latch the whole partition to begin a transaction, which pins all keys, and to commit it, because only the leader
        // knows its keys.
        Forwarded {
            principal: None,
            method,
            uri,
            headers,
            body: body.into(),
            kind,
            locks: LockSet::Whole,
            sender: None,
        }
    }
}

impl ForwardedResponse {
    /// Returns the error that the response reports, if any.
    pub fn check(&self) -> Result<(), StoreError> {
        if self.status.is_success() { Ok(()) } else { Err(self.decode_as::<Problem>(Format::Json)?.into()) }
    }

    /// Decodes the body of a response to one of this node's own requests.
    pub fn message<M: Message>(&self) -> Result<M, StoreError> {
        self.check().and_then(|()| self.decode_as(Format::Cbor))
    }

    fn decode_as<M: Message>(&self, format: Format) -> Result<M, StoreError> {
        M::decode(format, &self.body).map_err(|error| {
            error!(%error, "cannot decode a partition's response");
            StoreError::Internal
        })
    }
}

impl From<Response> for ForwardedResponse {
    fn from(Response { status, headers, body }: Response) -> ForwardedResponse {
        ForwardedResponse { status, headers, body }
    }
}

impl From<ForwardedResponse> for Response {
    fn from(ForwardedResponse { status, headers, body }: ForwardedResponse) -> Response {
        Response { status, headers, body }
    }
}

impl Rpc for Forwarded {
    const KIND: Kind = Kind::Forwarded;
    type Response = ForwardedResponse;

    fn needs(&self) -> RpcTarget {
        match self.kind {
            AccessKind::LocalRead => RpcTarget::Any,
            AccessKind::Read | AccessKind::Write => RpcTarget::Leader,
            AccessKind::Begin => RpcTarget::LeaderForTransaction,
        }
    }

    fn locks(&self) -> LockSet {
        self.locks.clone()
    }

    fn repetition(&self) -> Repetition {
        match self.kind {
            AccessKind::Read | AccessKind::LocalRead => Repetition::Read,
            AccessKind::Write => Repetition::IfNoMemory,
            // An unused transaction times out.
            AccessKind::Begin => Repetition::Harmless,
        }
    }

    fn failure(&self, error: &StoreError) -> Option<ForwardedResponse> {
        Some(Problem::from(error.clone()).to_response("forwarded").into())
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

/// Header lines have the same encoding as [`Headers`].
mod lines {
    use minicbor::{decode as de, encode as en};

    use super::{Decoder, Encoder, HeaderLines, Headers, Write};

    pub(crate) fn encode<C, W: Write>(
        lines: &HeaderLines,
        to: &mut Encoder<W>,
        _: &mut C,
    ) -> Result<(), en::Error<W::Error>> {
        to.map(lines.iter().count() as u64)?;
        lines.iter().try_for_each(|(name, value)| to.bytes(name)?.bytes(value).map(drop))
    }

    pub(crate) fn decode<C>(from: &mut Decoder<'_>, _: &mut C) -> Result<HeaderLines, de::Error> {
        from.decode().map(|Headers(map)| HeaderLines::from(&map))
    }
}

mod status {
    use minicbor::{decode as de, encode as en};

    use super::{Decoder, Encoder, StatusCode, Write};

    pub(crate) fn encode<C, W: Write>(
        status: &StatusCode,
        to: &mut Encoder<W>,
        _: &mut C,
    ) -> Result<(), en::Error<W::Error>> {
        to.u16(status.as_u16()).map(drop)
    }

    pub(crate) fn decode<C>(from: &mut Decoder<'_>, _: &mut C) -> Result<StatusCode, de::Error> {
        StatusCode::from_u16(from.u16()?).map_err(de::Error::message)
    }
}
