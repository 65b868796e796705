//! A cluster: members that hold the same data. One of them decides, and a commit counts when most of them have it on disk.
//!
//! openraft replicates a log of rounds, each with any number of commits (`helm` tells when a round counts). The log is the
//! store's own journal, and no type of openraft's goes over the wire or on disk.
//!
//! ```text
//!  leader     commits -> a round -> log, synced      \  most members have it -> readers see it -> answers, watches
//!                            '--> others' logs, synced /
//!  follower   log, synced -> decided -> the store applies it -> readers see it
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
