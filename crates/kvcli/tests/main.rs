//! Integration tests that run the real `kvcli` binary against a server.

mod everyday;
mod files;
mod foreign;
mod formats;
mod guides;
mod interrupted;
mod live;
mod members;
mod pipes;
mod readme;
mod shell;
mod text;
mod transactions;
mod tree;
