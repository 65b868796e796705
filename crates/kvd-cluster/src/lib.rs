//! Raft replication for kvd, built on openraft. All members store the same data. The leader executes writes, and a
//! write is committed once a quorum has it on disk.
//!
//! Each Raft entry holds a batch of any number of store commits; `applier` decides when a batch takes effect. The Raft log
//! is the store's own journal. No openraft type is sent over the network or written to disk.
//!
//! ```text
//!  leader     commits -> batch -> local log, fsync     \  quorum -> visible -> responses, watches
//!                           '---> follower logs, fsync /
//!  follower   log, fsync -> committed -> applied -> visible
//! ```

mod access;
mod acknowledgements;
mod applier;
mod bootstrap;
mod catch_up;
mod changes;
mod checksums;
mod clock;
mod cluster;
mod coalescer;
mod compaction;
mod control;
mod disk_reader;
mod divergence;
mod entry;
mod error;
mod followers;
mod formation;
mod frame;
mod halt;
mod health;
mod health_query;
mod heartbeats;
mod host;
mod joining;
mod layout;
mod leader;
mod levels;
mod link;
mod load;
mod log;
mod machine;
mod member_log;
mod membership;
mod moves;
mod network;
mod node_requests;
mod offline;
mod offload;
mod past;
mod peer_clocks;
mod peer_pool;
mod peers;
mod proposer;
mod raft_config;
mod read_quorum;
mod reads;
mod records;
mod refusals;
mod requests;
pub mod rpc;
mod start;
mod supervisor;
mod throttle;
mod ticks;
mod timekeeper;
mod transfer;
mod types;
mod wire;
mod zones;

pub use access::access_change;
pub use applier::OnTokens;
pub use bootstrap::{Recovered, bootstrap, bootstrap_nodes, partitions_of, recover};
pub use cluster::{Cluster, MemberInfo};
pub use control::{Peer, Records, Tokens};
pub use error::ClusterError;
pub use formation::{FormationStep, NodeState, Obstacle, Probe, Survey};
pub use frame::{receive, send};
pub use halt::Halt;
pub use health_query::HealthUnknown;
pub use host::Host;
pub use joining::join;
pub use layout::Layout;
pub use leader::Leader;
pub use link::{Client, Duplex, Incoming, Links, Outgoing, Purpose};
pub use moves::{LeaderStep, OwnStep, ReplicaStatus, leader_step, own_step};
pub use node_requests::{NodeRequest, NodeResponse};
pub use offline::{CheckedMember, SalvagedMember, check, salvage};
pub use past::{Moment, Past, RewindTarget, Rewound};
pub use peer_pool::PeerPool;
pub use peers::{Kind, ResponseFuture, Transport};
pub use raft_config::Settings;
pub use read_quorum::ReadQuorum;
pub use reads::Reads;
pub use records::LeadershipGuard;
pub use refusals::store_refusals;
pub use requests::no_replica;
pub use throttle::Throttle;
pub use ticks::next_tick;
pub use wire::{Alarm, Health, TermReport};
pub use zones::zone_change;
