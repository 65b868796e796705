//! Identifies clients and checks their permissions.

pub(crate) mod authenticate;
pub(crate) mod authorize;
pub(crate) mod failures;
mod guesses;
pub mod tokens;
