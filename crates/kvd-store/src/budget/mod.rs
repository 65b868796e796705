//! Memory that requests and responses use outside the engine. It counts towards the store's memory limit.

pub mod counted;
pub mod inbound;
pub mod outbound;
