//! Integration tests that run the real `kvcli` binary against a server.

mod backups;
mod collections;
mod coordination;
mod everyday;
mod files;
mod foreign;
mod formats;
mod guides;
mod hints;
mod interrupted;
mod live;
mod members;
mod pipes;
mod prefixes;
mod queues;
mod readme;
mod redis;
mod shell;
mod sizes;
mod switching;
mod tables;
mod text;
mod top;
mod transactions;
mod tree;
mod user;
