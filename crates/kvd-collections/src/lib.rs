//! The data structures of hashes, sets, lists, sorted sets, streams and large strings.
//!
//! A [`Collection`] is one immutable version. A [`Draft`] turns it into the next version, and records the edits that it
//! makes. Replaying those edits on the same version gives the same members, so the journal stores only the edits.
//!
//! This crate is internal to kvd. Only the items that `kvd-client` exports are stable.

mod account;
mod bulk;
mod change;
mod collection;
mod contents;
mod draft;
mod edit;
mod finder;
mod hashing;
mod keys;
mod kind;
mod pages;
mod pieces;
pub mod stream;
mod trees;
mod version;

pub use account::MemoryAccount;
pub use change::ScoreChange;
pub use collection::{Collection, CollectionRef, Inline, Pairs};
pub use contents::Contents;
pub use draft::Draft;
pub use edit::{Damaged, Edit, Section, decode};
pub use finder::Finder;
pub use kind::Kind;
pub use kvd_tree::{Direction, allocated_bytes};
