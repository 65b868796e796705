//! Parses CLUSTER and ASKING into an [`Action`].

use kvd_types::slot;

use super::{Action, Built, Cluster, CommandSpec, action};
use kvd_resp::parse::Request;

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
