//! Memory that requests and responses use outside the engine. It counts towards the store's memory limit.

pub(crate) mod counted;
pub(crate) mod inbound;
pub mod outbound;
