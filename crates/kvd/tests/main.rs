//! Integration tests that run the real `kvd` binary.

mod access;
mod client;
mod clock;
mod cluster;
mod config;
mod disk_errors;
mod disk_usage;
mod durability;
mod forming;
mod injected_bugs;
mod late_network;
mod member_data;
mod memory_limits;
mod monitoring;
mod mounts;
mod ordered_index;
mod partitions;
mod process;
mod refused_writes;
mod resp;
mod rest;
mod secure;
mod service;
mod stalled_clients;
mod switching;
mod unix_socket;
