//! Raft replication for kvd, built on openraft. All members store the same data. The leader executes writes, and a
//! write is committed once a quorum has it on disk.
//!
//! Each Raft entry holds a batch of any number of store commits; `raft::applier` decides when a batch takes effect. The
//! Raft log is the store's own journal. No openraft type is sent over the network or written to disk.
//!
//! ```text
//!  leader     commits -> batch -> local log, fsync     \  quorum -> visible -> responses, watches
//!                           '---> follower logs, fsync /
//!  follower   log, fsync -> committed -> applied -> visible
//! ```
//!
//! Each module imports only from the modules below it in this table.
//!
//! | Module | Contents |
//! |---|---|
//! | `host/` | The connections, the timer and the heartbeats that the replicas of a node share |
//! | `start` | Starts a member |
//! | `member_log` | The engine's interface to the replicated log |
//! | `operations/` | Requests of other members, leadership transfers, catching up and log compaction |
//! | `placement/` | Replica moves, zones and client addresses |
//! | `health/` | Alarms, probes of the links, and the task that repairs the group |
//! | `membership/` | Forming a cluster, and adding and removing members |
//! | `offline/` | Bootstrapping, checking, salvaging and rewinding a data directory |
//! | `cluster` | [`Cluster`], the state of a running member |
//! | `reads/` | Linearizable reads, and the messages of read leases |
//! | `net/` | Connections and requests between members |
//! | `raft/` | Proposing and applying entries, and the leadership |
//! | `leases/` | The state and the rules of read leases |
//! | `log/` | The Raft log and the hard state |
//! | `clock/` | The cluster's time, by which keys expire |
//! | `error` | [`ClusterError`] |
//! | `protocol/` | The data that members replicate, store and exchange |
//! | `runtime/` | Timers, overlapping rounds, throttling and blocking work |

mod clock;
mod cluster;
mod error;
mod health;
mod host;
mod leases;
mod log;
mod member_log;
mod membership;
mod net;
mod offline;
mod operations;
mod placement;
mod protocol;
mod raft;
mod reads;
mod runtime;
mod start;

pub use cluster::{Cluster, MemberInfo};
pub use error::ClusterError;
pub use health::refusals::store_refusals;
pub use host::Host;
pub use leases::LeasePause;
pub use membership::formation::{FormationStep, NodeState, Obstacle, Probe, Survey};
pub use membership::joining::join;
pub use membership::node_requests::{NodeRequest, NodeResponse};
pub use net::frame::{receive, send};
pub use net::link::{Client, Duplex, Incoming, KEEPALIVE, Links, Outgoing, Purpose, supports_sessions};
pub use net::peer_pool::PeerPool;
pub use net::peer_server::serve_peer;
pub use net::peers::{Kind, ResponseFuture, Transport};
pub use net::reachability::Reachability;
pub use net::relay::relay;
pub use net::rpc;
pub use net::sessions::{READ_AHEAD_BYTES_MAX, Sessions};
pub use offline::bootstrap::{Recovered, bootstrap, bootstrap_nodes, bootstrap_with_entries, partitions_of, recover};
pub use offline::past::{Moment, Past, RewindTarget, Rewound};
pub use offline::{CheckedMember, SalvagedMember, check, salvage};
pub use operations::forwarded::EXPIRED_TERM;
pub use operations::read_quorum::ReadQuorum;
pub use operations::records::LeadershipGuard;
pub use operations::requests::no_replica;
pub use placement::moves::{LeaderStep, OwnStep, ReplicaStatus, leader_step, own_step};
pub use protocol::control::{Peer, Records};
pub use protocol::halt::Halt;
pub use protocol::layout::Layout;
pub use protocol::libraries::{LibraryHistory, libraries_in};
pub use protocol::replicated::{EntryKind, ReplicatedEntries, revoked_tokens_in};
pub use protocol::wire::{Alarm, Health, TermReport};
pub use raft::applier::OnEntries;
pub use raft::config::Settings;
pub use raft::leader::Leader;
pub use reads::Reads;
pub use reads::lease::{Lease, lease_reads};
pub use runtime::rounds::{Finished, Rounds};
pub use runtime::throttle::Throttle;
pub use runtime::ticks::next_tick;
pub use start::is_node;
