//! Tests authentication, authorization and TLS with the real binaries.

mod audit;
mod authorization;
mod certificates;
pub(crate) mod clusters;
mod databases;
pub(crate) mod guarded;
mod key_isolation;
mod messages;
mod saved_files;
pub(crate) mod tls;
mod token_files;
mod tokens;
mod unauthenticated;
