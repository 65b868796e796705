//! The parts of RPCs that are encoded as a client protocol: forwarded requests, errors and response bodies. Apart from
//! `error::render`, this is the only module of the store that names HTTP or the Redis protocol.

pub(crate) mod forwarded;
pub(crate) mod gets;
pub(crate) mod resp_batch;

use std::fmt::Display;
use std::str::FromStr;

use kvd_rest::body::{Format, Message};
use kvd_rest::problem::Problem;
use kvd_rest::transaction::TransactionId;
use minicbor::encode::{self, Write};
use minicbor::{Decode, Decoder, Encode, Encoder, decode};

use crate::error::StoreError;

/// The result of an RPC that is made for a client.
pub(crate) type RpcResult<T> = Result<T, WireError>;

/// An error that is sent as a REST problem in CBOR, without HTTP headers.
#[derive(Debug)]
pub(crate) struct WireError(pub StoreError);

/// A REST message, sent in the same CBOR encoding that clients receive.
#[derive(Clone, Debug)]
pub(crate) struct Wire<M>(pub M);

/// The wire form of a transaction ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct WireId(#[cbor(n(0), with = "text")] pub TransactionId);

impl From<StoreError> for WireError {
    fn from(error: StoreError) -> WireError {
        WireError(error)
    }
}

impl<C> Encode<C> for WireError {
    fn encode<W: Write>(&self, to: &mut Encoder<W>, context: &mut C) -> Result<(), encode::Error<W::Error>> {
        Encode::encode(&Wire(Problem::from(self.0.clone())), to, context)
    }
}

impl<C> Decode<'_, C> for WireError {
    fn decode(from: &mut Decoder<'_>, context: &mut C) -> Result<Self, decode::Error> {
        Wire::<Problem>::decode(from, context).map(|Wire(problem)| WireError(problem.into()))
    }
}

impl<C, M: Message> Encode<C> for Wire<M> {
    fn encode<W: Write>(&self, to: &mut Encoder<W>, _: &mut C) -> Result<(), encode::Error<W::Error>> {
        to.bytes(&self.0.encode(Format::Cbor, false)).map(drop)
    }
}

impl<C, M: Message> Decode<'_, C> for Wire<M> {
    fn decode(from: &mut Decoder<'_>, _: &mut C) -> Result<Self, decode::Error> {
        M::decode(Format::Cbor, from.bytes()?).map(Wire).map_err(decode::Error::message)
    }
}

/// Encodes a value as a CBOR string, using `Display` and `FromStr`. Use it with `#[cbor(with = "text")]`.
pub(crate) mod text {
    use minicbor::{decode as de, encode as en};

    use super::{Decoder, Display, Encoder, FromStr, Write};

    pub(crate) fn encode<C, W: Write>(
        value: &impl Display,
        to: &mut Encoder<W>,
        _: &mut C,
    ) -> Result<(), en::Error<W::Error>> {
        to.str(&value.to_string()).map(drop)
    }

    pub(crate) fn decode<C, T: FromStr>(from: &mut Decoder<'_>, _: &mut C) -> Result<T, de::Error> {
        from.str()?.parse().map_err(|_| de::Error::message("cannot parse a string field as its expected type"))
    }
}
