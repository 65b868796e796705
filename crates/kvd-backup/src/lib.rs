//! Writes, verifies and prunes backups. A backup is a CBOR export of all databases, cut into compressed parts, and a manifest.
//! The manifest is written last and deleted first, so a backup that has one is complete.
//! `docs/internals/format-backups.md` specifies the files.
//!
//! This crate does not contact a kvd server. Its functions block, and must not be called inside an async runtime.
//!
//! | Module | Purpose |
//! |---|---|
//! | `repository` | lists, reads and verifies the backups in one location |
//! | `writer` | writes a new backup |
//! | `memory` | estimates the memory that a backup needs in a store |
//! | `retention` | chooses the backups that pruning deletes |
//! | `schedule` | creates and prunes a server's backups at regular intervals |
//! | `manifest`, `id` | the manifest's format, and the names of backups |
//! | `storage`, `directory`, `s3` | the interface to a location, and its two implementations |

mod directory;
mod error;
mod id;
mod manifest;
mod memory;
mod repository;
mod retention;
mod s3;
mod schedule;
mod storage;
mod writer;

pub use error::Error;
pub use id::Id;
pub use manifest::{Manifest, Origin, Part};
pub use memory::MemoryEstimate;
pub use repository::{Entry, Record, Repository, State};
pub use retention::{Prune, Retention};
pub use schedule::{Chunks, Schedule, Source, SourceState};
pub use writer::Writer;
