//! Reads and changes the access mode of all partitions. `store::access_mode` explains why a change is a fence.

use std::rc::Rc;

use futures_util::future::join_all;
use kvd_rest::access::mixed;
use kvd_types::ReadOnly;
use minicbor::{Decode, Encode};

use super::codec::RpcResult;
use super::router::{Handler, Partitioned, Target};
use super::rpc::{Kind, Repetition, Rpc, WirePrincipal};
use crate::error::StoreError;

/// Requests a partition's encoded access mode.
#[derive(Debug, Encode, Decode)]
pub(crate) struct GetAccess;

/// Sets a partition's encoded access mode. `None` means read-write.
#[derive(Debug, Encode, Decode)]
pub(crate) struct SetAccess(#[n(0)] Option<String>);

/// Returns the access mode. Fails if the partitions disagree.
pub(crate) async fn read_only(store: &Rc<Partitioned>) -> Result<Option<ReadOnly>, StoreError> {
    let calls = (0..store.node.partitions.count()).map(|partition| store.call(partition, &GetAccess));
    let modes = join_all(calls).await.into_iter().collect::<Result<Vec<_>, _>>()?;
    if modes.iter().any(|mode| *mode != modes[0]) {
        return Err(mixed(modes.iter().flatten().count(), modes.len()).into());
    }
    Ok(modes[0].as_deref().map(ReadOnly::decode))
}

/// Sets the access mode of each partition, and waits for the cross-partition writes that the previous mode admitted.
pub(crate) async fn set_read_only(
    store: &Rc<Partitioned>,
    principal: WirePrincipal,
    mode: Option<&ReadOnly>,
) -> Result<(), StoreError> {
    let partitions = 0..store.node.partitions.count();
    let rpc = SetAccess(mode.map(ReadOnly::encode));
    let results = join_all(partitions.clone().map(|partition| store.call(partition, &rpc))).await;
    results.into_iter().collect::<Result<(), _>>()?;

    Box::pin(store.with_partitions_locked(principal, partitions, None, async || ())).await.map(drop)
}

impl Rpc for GetAccess {
    const KIND: Kind = Kind::GetAccess;
    type Response = RpcResult<Option<String>>;
}

impl Handler for GetAccess {
    async fn run(&self, at: &Target<'_>) -> Option<Self::Response> {
        at.unless_moved(at.group.read_only().await.map(|mode| mode.map(|mode| mode.encode())))
    }
}

impl Rpc for SetAccess {
    const KIND: Kind = Kind::SetAccess;
    type Response = RpcResult<()>;

    /// A delayed copy of the request could undo a later change.
    fn repetition(&self) -> Repetition {
        Repetition::Never
    }
}

impl Handler for SetAccess {
    async fn run(&self, at: &Target<'_>) -> Option<Self::Response> {
        at.unless_moved(at.group.set_read_only(self.0.as_deref().map(ReadOnly::decode).as_ref()).await)
    }
}
