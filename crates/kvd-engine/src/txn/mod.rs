//! Transactions: single-request, interactive and optimistic.

pub(crate) mod batch_transaction;
pub(crate) mod interactive;
pub(crate) mod key_map;
pub(crate) mod optimistic;
pub(crate) mod overlay;
pub(crate) mod participant;
pub(crate) mod pinned;
pub(crate) mod write;
