//! The arguments and help texts of the commands that work on one key or on all keys with a prefix, and of `diff`.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::Args;

use super::FileFormat;
use crate::words::{ExpireWords, OneKeyWords};

/// Set the time to live of a key, or of all keys with a prefix
///
/// With --prefix, the command is not atomic. It changes the keys in batches, and may miss keys that are created
/// meanwhile. After a failure, run it again.
#[derive(Debug, Args)]
#[command(
    override_usage = "kvcli expire [OPTIONS] KEY DURATION\n       kvcli expire [OPTIONS] -k KEY DURATION\n       \
                      kvcli expire [OPTIONS] --prefix PREFIX DURATION",
    after_help = "\
Examples:
  kvcli expire session 30m
  kvcli expire -k 'a,b' 500ms
  kvcli expire --prefix cache/ 1h --dry-run"
)]
pub(crate) struct Expire {
    #[command(flatten)]
    pub(crate) words: ExpireWords,

    #[command(flatten)]
    pub(crate) many: ManyKeys,
}

/// Remove the expiry of a key, or of all keys with a prefix
///
/// With --prefix, the command is not atomic. It changes the keys in batches, and may miss keys that are created
/// meanwhile. After a failure, run it again.
#[derive(Debug, Args)]
#[command(
    mut_arg("prefix", |prefix| prefix.conflicts_with("KEY")),
    mut_arg("all", |all| all.conflicts_with("KEY")),
    after_help = "\
Examples:
  kvcli persist session
  kvcli persist --prefix session/"
)]
pub(crate) struct Persist {
    #[command(flatten)]
    pub(crate) words: OneKeyWords,

    #[command(flatten)]
    pub(crate) many: ManyKeys,
}

#[derive(Debug, Args)]
pub(crate) struct ManyKeys {
    /// Change all keys that start with PREFIX
    #[arg(long, value_name = "PREFIX", conflicts_with_all = ["key", "key-b64"])]
    pub(crate) prefix: Option<OsString>,

    /// Change all keys in the database; needs --yes
    #[arg(long, conflicts_with_all = ["prefix", "key", "key-b64"])]
    all: bool,

    /// Print the keys that are selected, and change nothing
    #[arg(long)]
    pub(crate) dry_run: bool,
}

impl ManyKeys {
    pub(crate) fn has_many(&self) -> bool {
        self.all || self.prefix.is_some()
    }
}

/// Compare the keys of two prefixes, or of a prefix and a file
///
/// Keys are matched by the rest of their names after the prefix, and differ if their types or values do. The expiry of
/// keys, content types and consumer groups are ignored. Each side is read at one revision, or with partitions at one for
/// each partition.
///
/// Each line has a sign and a name: - if only PREFIX has the key, + if only the other side has it, and ~ if the values
/// differ. The exit code is 0 if there is no difference, and 1 otherwise. It is 2 if a prefix without keys
/// contains * or names a file, such as a.env, unless you pass --yes.
///
/// FILE can be anything that `kvcli import` reads, except a CBOR export. Its keys are taken as the names after the prefix,
/// as in a .env file, unless they all start with PREFIX. If some do, and PREFIX ends in a separator such as / or :, the
/// others are ignored.
#[derive(Debug, Args)]
#[command(
    override_usage = "kvcli diff [OPTIONS] PREFIX OTHER_PREFIX\n       kvcli diff [OPTIONS] [PREFIX] -f FILE",
    after_help = "\
Examples:
  kvcli diff staging/ prod/
  kvcli diff app/ -f .env
  kvcli diff -f backup.ndjson                compare the whole database with an export"
)]
pub(crate) struct Diff {
    /// The first prefix
    #[arg(required_unless_present = "file")]
    pub(crate) prefix: Option<OsString>,

    /// The second prefix
    #[arg(required_unless_present = "file", conflicts_with = "file")]
    pub(crate) other_prefix: Option<OsString>,

    /// Compare with this file; - is standard input
    #[arg(short, long, value_name = "FILE")]
    pub(crate) file: Option<PathBuf>,

    /// The format of a file of key-value pairs [default: detected from its name or content]
    #[arg(long, value_name = "FORMAT", value_enum, requires = "file")]
    pub(crate) format: Option<FileFormat>,

    /// Treat the first row of CSV or TSV as data, even if it looks like a header or a title
    #[arg(long, requires = "file")]
    pub(crate) no_header: bool,
}
