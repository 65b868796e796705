//! Raft replication for kvd, built on openraft. All members store the same data. The leader executes writes, and a
//! write is committed once a quorum has it on disk.
//!
//! Each Raft entry holds a batch of any number of store commits; `helm` decides when a batch takes effect. The Raft log
//! is the store's own journal. No openraft type is sent over the network or written to disk.
//!
//! ```text
//!  leader     commits -> batch -> local log, fsync     \  quorum -> visible -> responses, watches
//!                           '---> follower logs, fsync /
//!  follower   log, fsync -> committed -> applied -> visible
//! ```

mod acknowledgements;
mod catch_up;
mod changes;
mod checksums;
mod clock;
mod cluster;
mod entry;
mod followers;
mod found;
mod halt;
mod health;
mod health_query;
mod helm;
mod joining;
mod layout;
mod leader;
mod levels;
mod lines;
mod link;
mod log;
mod log_writer;
mod machine;
mod member_log;
mod membership;
mod moves;
mod network;
mod note;
mod offline;
mod offload;
mod older;
mod peer_clocks;
mod peers;
mod planted;
mod raft_config;
mod reads;
mod records;
mod requests;
mod rounds;
mod supervisor;
mod tickets;
mod timekeeper;
mod transfer;
mod types;
mod wire;

pub use cluster::{About, Cluster, Refused};
pub use found::{Recovered, found, found_nodes, recover};
pub use halt::Halt;
pub use health::{Alarm, Health};
pub use health_query::HealthUnknown;
pub use helm::OnTokens;
pub use joining::join;
pub use layout::Layout;
pub use leader::Leader;
pub use lines::Lines;
pub use link::{Client, Duplex, Incoming, Links, Outgoing, Purpose, receive, send};
pub use moves::{Held, LeaderStep, OwnStep, leader_step, own_step};
pub use note::{Peer, Tokens};
pub use offline::{CheckedMember, SalvagedMember, check, salvage};
pub use peers::{Asked, Carrier, Kind};
#[cfg(feature = "planted")]
pub use planted::{Bug, plant};
pub use raft_config::Settings;
pub use reads::Reads;
pub use records::{InReign, Records};
pub use requests::no_replica;
