//! The arguments of `kvcli access`.

use clap::Subcommand;

#[derive(Clone, Debug, Subcommand)]
pub(crate) enum AccessChange {
    /// Refuse all writes, and wait for the writes in progress
    #[command(after_help = "\
Examples:
  kvcli access read-only --reason 'moving to db2'")]
    ReadOnly {
        /// Include this text in the error that refused clients get
        #[arg(long, value_name = "TEXT")]
        reason: Option<String>,
    },

    /// Accept writes again
    #[command(after_help = "\
Examples:
  kvcli access read-write")]
    ReadWrite,
}
