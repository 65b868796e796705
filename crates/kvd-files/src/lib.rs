//! Helpers for the paths and files that users specify on the command line, in environment variables and in kvd.toml.
//!
//! | Module | Purpose |
//! |---|---|
//! | `tilde` | expands a leading `~` |
//! | `directory` | creates and syncs directories |
//! | `atomic_file` | writes files atomically and durably |
//! | `output_file` | replaces a user's file, and keeps its owner, permissions and symbolic links |
//! | `manual` | generates manual pages |
//! | `name_service` | makes static binaries resolve names without the system's NSS modules |
//! | `quoting` | quotes paths for shell commands |
//! | `signal_cleanup` | removes temporary files and restores the terminal when a signal terminates the process |
//!
//! The journal crate manages the store's data files.

mod atomic_file;
mod directory;
mod manual;
mod name_service;
mod output_file;
mod quoting;
mod signal_cleanup;
mod tilde;

pub use atomic_file::AtomicFile;
pub use directory::{make_dir, make_shared_dir, sync_dir};
pub use manual::write_manual;
pub use name_service::use_builtin_name_services;
pub use output_file::{OutputFile, Readers};
pub use quoting::quoted;
pub use signal_cleanup::{SignalCleanup, restore_terminal_on_signal, skip_cleanup_on_sigint, skip_cleanup_on_signals};
pub use tilde::{TildeError, expand, expand_in};
