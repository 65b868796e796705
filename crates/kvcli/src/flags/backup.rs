//! The options of `kvcli backup`.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::{Args, Subcommand};
use kvd_backup::Id;

/// Create, list, verify, restore and prune backups
///
/// A backup is a consistent, compressed and checksummed copy of all databases and of the tokens. It is not encrypted.
/// LOCATION is a directory, or s3://BUCKET/PREFIX.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  kvcli backup create /var/backups/kvd
  kvcli backup list s3://backups/kvd
  kvcli backup restore s3://backups/kvd
  kvcli backup restore s3://backups/kvd --prefix users/ --replace
  kvcli backup prune s3://backups/kvd --keep 7

S3 settings:
  AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY   the credentials, optionally with AWS_SESSION_TOKEN
  AWS_SHARED_CREDENTIALS_FILE, AWS_PROFILE   a file to use instead [default: ~/.aws/credentials]
  AWS_REGION                                 [default: us-east-1]
  AWS_ENDPOINT_URL                           the URL of a server other than Amazon's")]
pub(crate) struct Backup {
    #[command(subcommand)]
    pub(crate) command: BackupCommand,
}

#[derive(Debug, Subcommand)]
pub(crate) enum BackupCommand {
    /// Back up a running store, and print the backup's ID
    ///
    /// The backup starts again if a failover interrupts it.
    Create {
        /// A directory, or s3://BUCKET/PREFIX
        location: PathBuf,
        /// Omit the tokens, so that permission to read all keys is sufficient
        #[arg(long)]
        no_tokens: bool,
    },

    /// List the backups, oldest first
    ///
    /// Only the manifests are read. In a pipe, each backup is one tab-separated line with its ID, state, store, revision,
    /// keys, bytes, and whether it has tokens.
    #[command(visible_alias = "ls")]
    List {
        /// A directory, or s3://BUCKET/PREFIX
        location: PathBuf,
    },

    /// Read a whole backup, and check that it can be restored
    ///
    /// The exit code is 8 if the backup is damaged, and 1 if there is no complete backup.
    Verify {
        /// A directory, or s3://BUCKET/PREFIX
        location: PathBuf,
        /// The backup to verify [default: the newest]
        #[arg(long)]
        id: Option<Id>,
    },

    Restore(RestoreBackup),

    Prune(PruneBackups),
}

/// Verify a backup, and load it into a running store
///
/// The store can have any mode and any number of partitions. It must be empty, unless you pass --replace. Stop its clients
/// first, because they could otherwise see and change a partly restored store.
///
/// The store that was backed up keeps its current tokens. Another cluster gets the tokens of the backup, except for those that
/// it has revoked. Your own token and the token `admin` are not changed. Another standalone server needs --tokens-file.
///
/// With --prefix, only the keys with that prefix are checked, deleted and restored, in the database that --db selects or in
/// `all`. The other keys and the tokens do not change, and the store stays open to its clients. Until the restore succeeds,
/// the key `__kvd_restore__` pauses backups, so the token must be allowed to write it too.
#[derive(Debug, Args)]
pub(crate) struct RestoreBackup {
    /// A directory, or s3://BUCKET/PREFIX
    pub(crate) location: PathBuf,
    /// The backup to restore [default: the newest, if all backups are of one store]
    #[arg(long)]
    pub(crate) id: Option<Id>,
    /// Restore only the keys that start with PREFIX
    #[arg(long, conflicts_with = "tokens_file")]
    pub(crate) prefix: Option<OsString>,
    /// Delete all keys in all databases first, or with --prefix only the selected keys
    #[arg(long)]
    pub(crate) replace: bool,
    /// Restore even if the backup appears to need more than the store's memory.max
    #[arg(long)]
    pub(crate) no_memory_check: bool,
    /// Leave the store's tokens unchanged
    #[arg(long)]
    pub(crate) no_tokens: bool,
    /// Write the backup's tokens to this new file, instead of changing the store's tokens; - is standard output
    #[arg(long, value_name = "FILE", conflicts_with = "no_tokens")]
    pub(crate) tokens_file: Option<PathBuf>,
}

/// Delete old backups, and print their IDs
///
/// Each store's backups are counted separately, so the backups of a new, empty store never displace those of an old one.
/// Nothing is deleted unless the store's newest backup passes verification. Incomplete backups are deleted after two days.
#[derive(Debug, Args)]
pub(crate) struct PruneBackups {
    /// A directory, or s3://BUCKET/PREFIX
    pub(crate) location: PathBuf,
    /// The number of backups to keep of each store; 0 needs --store
    #[arg(long, value_name = "N")]
    pub(crate) keep: usize,
    /// Prune only the backups of this store, as `kvcli backup list` names it
    #[arg(long)]
    pub(crate) store: Option<String>,
    /// Print the IDs without verifying or deleting anything
    #[arg(long)]
    pub(crate) dry_run: bool,
}
