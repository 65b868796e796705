//! Helpers for the paths and files that users specify on the command line, in environment variables and in kvd.toml.
//!
//! | Module | Purpose |
//! |---|---|
//! | `tilde` | expands a leading `~` |
//! | `directory` | creates and syncs directories |
//! | `draft` | writes files atomically and durably |
//! | `manual` | generates manual pages |
//! | `unfinished` | removes temporary files when a signal terminates the process |
//!
//! The journal crate manages the store's data files.

mod directory;
mod draft;
mod manual;
mod tilde;
mod unfinished;

pub use directory::{make_dir, make_shared_dir, sync_dir};
pub use draft::Draft;
pub use manual::write_manual;
pub use tilde::{TildeError, expand, expand_in};
pub use unfinished::{Unfinished, leave_interrupts};
