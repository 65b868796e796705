//! The data structures of hashes, sets, lists, sorted sets, streams and large strings.
//!
//! A [`Collection`] is one immutable version. A [`Draft`] turns it into the next version, and records the edits that it
//! makes. Replaying those edits on the same version gives the same members, so the journal stores only the edits.

mod collection;
mod draft;
mod edit;
mod kind;
pub mod stream;

pub use collection::{Collection, Contents, Direction, MemoryAccount, Pairs};
pub use draft::Draft;
pub use edit::{Damaged, Edit, Section, decode};
pub use kind::Kind;
