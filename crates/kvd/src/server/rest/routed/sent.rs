//! How refusals, keys and other values of REST go between nodes, and what a client is told when work has no answer.

use std::fmt::Display;
use std::rc::Rc;
use std::str::FromStr;

use kvd_wire::rest::body::{Format, Message};
use kvd_wire::rest::problem::Problem;
use kvd_wire::rest::transaction::TransactionId;
use minicbor::encode::{self, Write};
use minicbor::{Decode, Decoder, Encode, Encoder, decode};

use crate::server::partitions::{Failed, Group, Router, Sessions, Work};
use crate::server::shared::State;

/// What work for a client comes to.
pub(in crate::server) type Done<T> = Result<T, Sent<Problem>>;

/// A message, in the CBOR that clients get. Of a problem the headers are lost.
#[derive(Clone)]
#[cfg_attr(test, derive(Debug))]
pub(in crate::server) struct Sent<M>(pub(super) M);

/// The name of a transaction.
#[derive(Clone, Copy, PartialEq, Eq, Encode, Decode)]
#[cfg_attr(test, derive(Debug))]
pub(in crate::server) struct SentId(#[cbor(n(0), with = "text")] pub(super) TransactionId);

/// Has work done in a partition.
///
/// # Errors
/// The work's own, or that it has no answer.
pub(super) async fn ask<T>(
    router: &Rc<Router>,
    partition: u16,
    work: &impl Work<Done = Done<T>>,
) -> Result<T, Problem> {
    let done = router.ask(Group::Partition(partition), work).await;
    done.map_err(|failed| unanswered(partition, failed))?.map_err(|Sent(problem)| problem)
}

/// What a client is told when work in a partition has no answer.
pub(super) fn unanswered(partition: u16, failed: Failed) -> Problem {
    match failed {
        Failed::NoLeader => Problem::no_leader().with_detail(format!(
            "partition {partition} has no leader at the moment: it needs most of its replicas. Nothing was done there; try again"
        )),
        Failed::OutcomeUnknown => Problem::outcome_unknown(),
    }
}

/// Whether a replica has done nothing because it leads no more or is closed. Then another one is to be asked.
pub(super) fn has_moved(sessions: &Sessions, problem: &Problem) -> bool {
    problem.is_no_leader()
        || sessions.shared.state() == State::Stopping && matches!(problem.code(), "closed" | "behind")
}

/// The answer of a replica; none if another one is to be asked.
pub(super) fn unless_moved<T>(sessions: &Sessions, outcome: Result<T, Problem>) -> Option<Done<T>> {
    match outcome {
        Err(problem) if has_moved(sessions, &problem) => None,
        outcome => Some(outcome.map_err(Sent)),
    }
}

impl<C, M: Message> Encode<C> for Sent<M> {
    fn encode<W: Write>(&self, to: &mut Encoder<W>, _: &mut C) -> Result<(), encode::Error<W::Error>> {
        to.bytes(&self.0.encode(Format::Cbor, false)).map(drop)
    }
}

impl<C, M: Message> Decode<'_, C> for Sent<M> {
    fn decode(from: &mut Decoder<'_>, _: &mut C) -> Result<Self, decode::Error> {
        M::decode(Format::Cbor, from.bytes()?).map(Sent).map_err(decode::Error::message)
    }
}

/// What has a text of its own: `#[cbor(with = "text")]`.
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
        from.str()?.parse().map_err(|_| de::Error::message("a text is not of its type"))
    }
}
