//! Parses CLUSTER and ASKING into an [`Action`].

use kvd_types::slot;

use super::{Built, CommandSpec, action, container, help};
use crate::action::{Action, Cluster};
use crate::spec::commands;
use kvd_resp::parse::Request;

pub(super) const COMMANDS: &[CommandSpec] = commands! {
    "asking" 1 [FAST NOT_QUEUED] NONE Cluster "3.0.0" "O(1)"
        "" "Has no effect, because kvd never sends ASK redirections." Plan(asking);
    "cluster" -2 [CONTAINER] NONE Cluster "3.0.0" "Depends on subcommand."
        "" "A container for commands that describe a partitioned store." Plan(container);
    "cluster|help" 2 [LOADING STALE] NONE Cluster "5.0.0" "O(1)"
        "" "Lists the subcommands of CLUSTER and their arguments." Plan(help);
    "cluster|info" 2 [LOADING STALE NOT_QUEUED NEEDS_STORE] NONE Cluster "3.0.0" "O(N) where N is the number of partitions"
        "" "Returns the state of a partitioned store." Plan(info);
    "cluster|keyslot" 3 [STALE NOT_QUEUED] NONE Cluster "3.0.0" "O(N) where N is the length of the name"
        "name" "Computes which hash slot a key name maps to." Plan(keyslot);
    "cluster|myid" 2 [LOADING STALE NOT_QUEUED NEEDS_STORE] NONE Cluster "3.0.0" "O(1)"
        "" "Returns the ID that identifies this node in CLUSTER NODES." Plan(myid);
    "cluster|nodes" 2 [LOADING STALE NOT_QUEUED NEEDS_STORE] NONE Cluster "3.0.0" "O(N) where N is the number of partitions"
        "" "Returns the nodes and the slots for which each node is the leader." Plan(nodes);
    "cluster|shards" 2 [LOADING STALE NOT_QUEUED NEEDS_STORE] NONE Cluster "7.0.0" "O(N) where N is the number of partitions"
        "" "Returns the slots for which each node is the leader." Plan(shards);
    "cluster|slots" 2 [LOADING STALE NOT_QUEUED NEEDS_STORE] NONE Cluster "3.0.0" "O(N) where N is the number of partitions"
        "" "Returns the slots of each partition, and its leader." Plan(slots);
};

macro_rules! plain {
    ($($name:ident $variant:ident;)*) => {
        $(fn $name<'r>(_: &'static CommandSpec, _: &Request<'r>) -> Built<'r> {
            action(Action::Cluster(Cluster::$variant))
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

fn keyslot<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    action(Action::Cluster(Cluster::KeySlot(slot(request.get(2)))))
}
