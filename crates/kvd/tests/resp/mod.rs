//! End-to-end tests of the Redis protocol, which call a real server over raw sockets.

mod blocking;
mod collections;
pub(crate) mod deployments;
mod durable;
mod every_command;
mod expiry;
mod hostile;
mod large;
mod leader_changes;
mod limits;
mod loading;
mod lua;
mod memory;
mod message_order;
mod messages;
mod parity;
mod pipelines;
pub(crate) mod progress;
mod protocols;
mod reply_sizes;
mod scans;
mod script_commands;
mod scripts;
mod slow;
mod stopping;
mod tracking;
mod transactions;
