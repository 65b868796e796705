//! Limits the size of the response to a request that another node executes. The caller appends a size limit to the
//! request. If the response exceeds the limit, the node returns only its size, so that the
//! caller can reserve memory and retry. For a write, the estimated response size is checked before the write runs.

use std::convert::Infallible;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use minicbor::Encode;
use minicbor::encode::Write;

use super::rpc::{Repetition, RpcOutcome, encode_cbor};
use crate::budget::account::Account;
use crate::error::StoreError;

/// The size of a response beyond the data that its request has claimed.
const FRAMING_BYTES: usize = 8 << 10;

/// Another node's decoded request. It consists of trait objects, so that all types of RPC share one copy of [`Call::respond`].
pub(super) struct Call<'a> {
    pub execute: &'a dyn Fn() -> LocalBoxFuture<'a, AnyOutcome>,
    /// Returns the outcome that reports an error to the client, if the RPC has one.
    pub failure: &'a dyn Fn(&StoreError) -> Option<AnyOutcome>,
    pub repetition: Repetition,
}

impl Call<'_> {
    /// Executes the request and encodes its outcome. `bytes_max` is the caller's limit, if the request has one.
    pub(super) async fn respond(&self, account: &Arc<Account>, bytes_max: Option<usize>) -> Bytes {
        let execute = self.execute;
        let Some(bytes_max) = bytes_max else { return account.track(execute().await.encode(usize::MAX)) };

        let (outcome, _claims) = match account.bounded_to(bytes_max, async || execute().await).await {
            Ok((Ok(outcome), claims)) => (outcome, Some(claims)),
            Ok((Err(needed_bytes), _claims)) => return account.track(too_large(needed_bytes)),
            Err(no_room) => match (self.failure)(&no_room.into()) {
                Some(failure) => return failure.encode(usize::MAX),
                // The other RPCs serve watches and listings, whose responses cannot be made smaller.
                None => (execute().await, None),
            },
        };

        // Only limit the encoded response of a read. Rejecting the response of a completed write would make the caller
        // execute the write again.
        let encoded_max = if self.repetition == Repetition::Read { bytes_max + FRAMING_BYTES } else { usize::MAX };
        account.track(outcome.encode(encoded_max))
    }
}

/// The [`RpcOutcome`] of any type of RPC.
pub(super) type AnyOutcome = Box<dyn EncodeCapped>;

pub(super) trait EncodeCapped {
    /// Encodes the outcome as CBOR. If that takes more than `bytes_max` bytes, encodes [`RpcOutcome::TooLarge`] instead.
    fn encode(self: Box<Self>, bytes_max: usize) -> Bytes;
}

impl<Done: Encode<()>> EncodeCapped for RpcOutcome<Done> {
    fn encode(self: Box<Self>, bytes_max: usize) -> Bytes {
        let mut capped = Capped { bytes: Vec::new(), len: 0, bytes_max };
        minicbor::encode(&*self, &mut capped).expect("writing to memory cannot fail");
        if capped.len <= bytes_max { capped.bytes.into() } else { too_large(capped.len) }
    }
}

fn too_large(needed_bytes: usize) -> Bytes {
    encode_cbor(&RpcOutcome::<()>::TooLarge(needed_bytes)).into()
}

struct Capped {
    bytes: Vec<u8>,
    len: usize,
    bytes_max: usize,
}

impl Write for Capped {
    type Error = Infallible;

    fn write_all(&mut self, bytes: &[u8]) -> Result<(), Infallible> {
        self.len += bytes.len();
        if self.len <= self.bytes_max {
            self.bytes.extend_from_slice(bytes);
        }
        Ok(())
    }
}
