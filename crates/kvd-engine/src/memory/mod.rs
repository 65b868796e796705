//! Memory accounting, admission, eviction, expiry and reclamation.

pub(crate) mod access_log;
pub(crate) mod admit;
pub(crate) mod buffers;
pub(crate) mod evict;
pub(crate) mod expire;
mod expiry_change;
pub(crate) mod frequency_sketch;
pub(crate) mod heap;
pub(crate) mod limit;
pub(crate) mod maintenance;
mod next_expiry;
pub(crate) mod policy;
pub(crate) mod pool;
pub(crate) mod reclaim;
pub(crate) mod refusal;
mod relocate;
pub(crate) mod unsettled;
pub(crate) mod usage;
pub(crate) mod version_gc;
