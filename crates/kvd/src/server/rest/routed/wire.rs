//! Encodes REST errors and other values for RPCs between nodes, and converts RPC failures into error responses.

use std::fmt::Display;
use std::rc::Rc;
use std::str::FromStr;

use kvd_wire::rest::body::{Format, Message};
use kvd_wire::rest::problem::Problem;
use kvd_wire::rest::transaction::TransactionId;
use minicbor::encode::{self, Write};
use minicbor::{Decode, Decoder, Encode, Encoder, decode};

use crate::server::partitions::{Failed, Group, Router, Rpc, Sessions};
use crate::server::state::State;

/// The result of an RPC made for a REST client.
pub(in crate::server) type RpcResult<T> = Result<T, Wire<Problem>>;

/// A REST message, sent in the same CBOR encoding that clients receive. The HTTP headers of a problem are not
/// preserved.
#[derive(Clone)]
#[cfg_attr(test, derive(Debug))]
pub(in crate::server) struct Wire<M>(pub(super) M);

/// The wire form of a transaction ID.
#[derive(Clone, Copy, PartialEq, Eq, Encode, Decode)]
#[cfg_attr(test, derive(Debug))]
pub(in crate::server) struct WireId(#[cbor(n(0), with = "text")] pub(super) TransactionId);

/// Sends an RPC to a partition. Fails if the RPC returns an error or gets no response.
pub(super) async fn ask<T>(
    router: &Rc<Router>,
    partition: u16,
    work: &impl Rpc<Response = RpcResult<T>>,
) -> Result<T, Problem> {
    let done = router.execute(Group::Partition(partition), work).await;
    done.map_err(|failed| rpc_problem(partition, failed))?.map_err(|Wire(problem)| problem)
}

/// Returns the client error for an RPC that got no response from a partition.
pub(super) fn rpc_problem(partition: u16, failed: Failed) -> Problem {
    match failed {
        Failed::NoLeader => Problem::no_leader().with_detail(format!(
            "partition {partition} has no leader at the moment: it needs a quorum of its replicas. Nothing was done \
             there; try again"
        )),
        Failed::OutcomeUnknown => Problem::outcome_unknown(),
    }
}

/// Returns whether a replica did nothing because it lost leadership or is closing. The request should then go to
/// another replica.
pub(super) fn has_moved(sessions: &Sessions, problem: &Problem) -> bool {
    problem.is_no_leader()
        || sessions.shared.state() == State::Stopping && matches!(problem.code(), "closed" | "behind")
}

/// Wraps a replica's result, or returns `None` if the request should go to another replica.
pub(super) fn unless_moved<T>(sessions: &Sessions, outcome: Result<T, Problem>) -> Option<RpcResult<T>> {
    match outcome {
        Err(problem) if has_moved(sessions, &problem) => None,
        outcome => Some(outcome.map_err(Wire)),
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
pub(super) mod text {
    use minicbor::{decode as de, encode as en};

    use super::{Decoder, Display, Encoder, FromStr, Write};

    pub(in crate::server) fn encode<C, W: Write>(
        value: &impl Display,
        to: &mut Encoder<W>,
        _: &mut C,
    ) -> Result<(), en::Error<W::Error>> {
        to.str(&value.to_string()).map(drop)
    }

    pub(in crate::server) fn decode<C, T: FromStr>(from: &mut Decoder<'_>, _: &mut C) -> Result<T, de::Error> {
        from.str()?.parse().map_err(|_| de::Error::message("cannot parse a string field as its expected type"))
    }
}
