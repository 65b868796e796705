//! CLUSTER and ASKING: how their arguments become an [`Action`]. Knows nothing of nodes.

use kvd_types::slot;

use super::{Action, Built, CommandSpec, action};
use crate::resp::parse::Request;

/// What a client of Redis Cluster asks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cluster {
    /// ASKING.
    Asking,
    /// CLUSTER INFO.
    Info,
    /// CLUSTER KEYSLOT, of a key in this slot.
    KeySlot(u16),
    /// CLUSTER MYID.
    MyId,
    /// CLUSTER NODES.
    Nodes,
    /// CLUSTER SHARDS.
    Shards,
    /// CLUSTER SLOTS.
    Slots,
}

macro_rules! plain {
    ($($name:ident $asked:ident;)*) => {
        $(pub(super) fn $name<'r>(_: &'static CommandSpec, _: &Request<'r>) -> Built<'r> {
            action(Action::Cluster(Cluster::$asked))
        })*
    };
}

plain! {
    asking Asking;
    info Info;
    myid MyId;
    nodes Nodes;
    shards Shards;
    slots Slots;
}

pub(super) fn keyslot<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    action(Action::Cluster(Cluster::KeySlot(slot(request.get(2)))))
}
