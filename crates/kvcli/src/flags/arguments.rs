//! The arguments, flags and help texts of each command. [`super`] lists the commands.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};
use kvd_rest::ttl;
use kvd_types::Ttl;

use crate::words::{AppendWords, IncrWords, KeyWords, OneKeyWords, PairWords};

pub(super) fn revision(text: &str) -> Result<u64, &'static str> {
    text.parse().map_err(|_| "expected a revision number, such as 41; `kvcli head KEY` shows a key's revision")
}

pub(super) fn interval(text: &str) -> Result<Duration, &'static str> {
    match ttl::parse(text) {
        Ok(Ttl::Ms(ms)) => Ok(Duration::from_millis(ms)),
        _ => Err("expected a positive integer followed by ms, s, m, h or d, such as 5s"),
    }
}

#[derive(Debug, Args)]
pub(crate) struct Keys {
    #[command(flatten)]
    pub(crate) words: KeyWords,

    /// Read keys from a file, one per line, without escapes; - is standard input
    #[arg(long, value_name = "FILE")]
    pub(crate) keys_from: Option<PathBuf>,

    /// Read NUL-terminated keys from --keys-from instead of lines, as `list -0` prints them
    #[arg(short = '0', long = "null", requires = "keys_from")]
    pub(crate) null: bool,
}

#[derive(Debug, Args)]
pub(crate) struct Get {
    #[command(flatten)]
    pub(crate) keys: Keys,

    /// Read the values at this revision; the server must keep old versions
    #[arg(long, value_name = "REVISION", value_parser = revision)]
    pub(crate) rev: Option<u64>,

    /// Get all keys that start with PREFIX, sorted by key
    ///
    /// The keys are read in pages, each at its own revision; `kvcli export PREFIX` reads them at one revision. If no
    /// key has the prefix, the exit code is 1.
    #[arg(long, value_name = "PREFIX", conflicts_with_all = ["keys_from", "rev", "KEYS", "key", "key-b64"])]
    pub(crate) prefix: Option<OsString>,

    /// Get all keys in the database, as --prefix does for some
    #[arg(long, conflicts_with_all = ["prefix", "keys_from", "rev", "KEYS", "key", "key-b64"])]
    pub(crate) all: bool,

    /// Remove PREFIX from each printed key
    #[arg(long, requires = "prefix", conflicts_with_all = ["all", "keys_from", "KEYS", "key", "key-b64"])]
    pub(crate) strip_prefix: bool,
}

#[derive(Debug, Args)]
pub(crate) struct Delete {
    #[command(flatten)]
    pub(crate) keys: Keys,

    /// Delete nothing and exit with 1 if any of the keys is missing
    #[arg(long)]
    pub(crate) require: bool,

    /// Delete all keys that start with PREFIX
    #[arg(long, value_name = "PREFIX", conflicts_with_all = ["keys_from", "require", "KEYS", "key", "key-b64"])]
    pub(crate) prefix: Option<OsString>,

    /// Delete all keys in the database
    #[arg(long, conflicts_with_all = ["prefix", "keys_from", "require", "KEYS", "key", "key-b64"])]
    pub(crate) all: bool,

    /// Print the keys that would be deleted, and change nothing
    #[arg(long)]
    pub(crate) dry_run: bool,
}

#[derive(Debug, Args)]
pub(crate) struct OneKey {
    #[command(flatten)]
    pub(crate) words: OneKeyWords,
}

#[derive(Debug, Args)]
pub(crate) struct Incr {
    #[command(flatten)]
    pub(crate) words: IncrWords,

    /// Increment this field of a hash
    #[arg(long, value_name = "NAME", group = "member_name", allow_hyphen_values = true)]
    pub(crate) field: Option<OsString>,

    /// Increment the score of this member of a sorted set
    #[arg(long, value_name = "NAME", group = "member_name", allow_hyphen_values = true)]
    pub(crate) member: Option<OsString>,

    /// Set this TTL if the hash or sorted set is new or does not expire, such as 30s, 5m, 2h or 7d
    #[arg(long, value_name = "DURATION", value_parser = ttl::parse, requires = "member_name", allow_hyphen_values = true)]
    pub(crate) ttl: Option<Ttl>,
}

#[derive(Debug, Args)]
pub(crate) struct Append {
    #[command(flatten)]
    pub(crate) words: AppendWords,
}

#[derive(Debug, Args)]
pub(crate) struct Rollback {
    #[command(flatten)]
    pub(crate) words: OneKeyWords,

    /// The revision to restore; `kvcli history` lists the available revisions
    #[arg(long, value_name = "REVISION", value_parser = revision)]
    pub(crate) to: u64,
}

#[derive(Debug, Args)]
pub(crate) struct Stats {
    /// Show the data and the operations of all members of a cluster, which is the default
    ///
    /// Each key and each operation counts once. Fails if a member does not respond.
    #[arg(long)]
    all_members: bool,

    /// Show only the member that responds, which --url selects; the leader counts the writes
    #[arg(long, conflicts_with = "all_members")]
    pub(crate) local: bool,

    /// Refresh until interrupted, and show rates per second
    ///
    /// On a terminal, the display is updated in place. In a pipe, the output is a header followed by one tab-separated
    /// line per interval.
    #[arg(
        long,
        value_name = "INTERVAL",
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "1s",
        value_parser = interval
    )]
    pub(crate) watch: Option<Duration>,
}

#[derive(Debug, Args)]
pub(crate) struct Export {
    /// Export only keys with this prefix
    pub(crate) prefix: Option<OsString>,

    /// Write to this file once the export is complete; - is standard output, which is the default
    #[arg(short, long, value_name = "FILE")]
    file: Option<PathBuf>,

    /// The file format
    #[arg(long, value_name = "FORMAT", value_enum, default_value = "ndjson")]
    pub(crate) format: ExportFormat,

    /// Do not sort the keys; faster for many millions of keys
    #[arg(long)]
    pub(crate) unsorted: bool,

    /// Remove PREFIX from each key; only with --format env
    #[arg(long, requires = "prefix")]
    pub(crate) strip_prefix: bool,
}

impl Export {
    /// Returns the file to write, or `None` for standard output.
    pub(crate) fn file(&self) -> Option<&Path> {
        self.file.as_deref().filter(|path| path.as_os_str() != "-")
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum ExportFormat {
    /// One line of JSON per key
    Ndjson,
    /// A CBOR sequence; more compact for binary values
    Cbor,
    /// A .env file that a POSIX shell can also read; expiry times and content types are omitted
    Env,
    /// Commands that `redis-cli --pipe` loads into Redis or Valkey; content types are omitted
    Resp,
}

#[derive(Debug, Args)]
pub(crate) struct Import {
    /// A file written by `export`, or key-value pairs in a format that `set --from` accepts; - is standard input
    pub(crate) file: PathBuf,

    /// The format of a file of key-value pairs [default: detected from its name or content]
    #[arg(long, value_name = "FORMAT", value_enum)]
    pub(crate) format: Option<FileFormat>,

    /// Treat the first row of CSV or TSV as data, even if it looks like a header or a title
    #[arg(long)]
    pub(crate) no_header: bool,

    /// Choose whether to write new keys, existing keys or both
    #[arg(long, value_name = "MODE", value_enum, default_value = "upsert")]
    pub(crate) mode: ImportMode,

    /// Put PREFIX before each key of the file
    #[arg(long, value_name = "PREFIX")]
    pub(crate) prefix: Option<OsString>,

    /// Print the keys that would be sent, whatever the mode, and send nothing
    #[arg(long, conflicts_with = "skip")]
    pub(crate) dry_run: bool,

    /// Import only this database of a Redis snapshot, into the database given by --db [default: import every database
    /// and keep its number]
    #[arg(long, value_name = "N")]
    pub(crate) database: Option<u64>,

    /// Import a file that has only part of its source's data, such as the snapshot of one Redis Cluster node
    #[arg(long)]
    pub(crate) allow_partial: bool,

    /// Skip the first N items, to resume a failed import; its error message shows N
    #[arg(long, value_name = "N", default_value_t = 0)]
    pub(crate) skip: u64,
}

/// How an import treats new and existing keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum ImportMode {
    /// Create new keys and overwrite existing ones
    Upsert,
    /// Write only new keys, and leave existing keys unchanged
    Insert,
    /// Write only keys that already exist
    Replace,
}

#[derive(Debug, Args)]
pub(crate) struct Txn {
    /// The script to run; - is standard input
    #[arg(default_value = "-")]
    pub(crate) file: PathBuf,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Tx {
    /// Start a transaction and print its ID
    Begin {
        /// Start a read-only transaction, in which all reads and listings see the same revision
        #[arg(long)]
        read_only: bool,
    },
    /// Commit the transaction, applying all its writes atomically
    Commit,
    /// Abort the transaction and discard its writes
    Rollback,
}

#[derive(Debug, Args)]
pub(crate) struct List {
    /// List only keys with this prefix
    pub(crate) prefix: Option<OsString>,

    /// Group keys like directories: truncate each key at the first TEXT after the prefix, and list each group once
    #[arg(long, value_name = "TEXT")]
    pub(crate) delimiter: Option<OsString>,

    /// Sort keys in byte order
    #[arg(long)]
    pub(crate) sort: bool,

    /// Start after KEY, which need not exist; implies --sort
    #[arg(long, value_name = "KEY")]
    pub(crate) after: Option<OsString>,

    /// List at most this many keys and groups; implies --sort
    #[arg(short = 'n', long, value_name = "COUNT", value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) limit: Option<u64>,

    /// End each key with a NUL byte instead of a newline, without escapes
    #[arg(short = '0', long = "null", conflicts_with_all = ["output", "json"])]
    pub(crate) null: bool,
}

#[derive(Debug, Args)]
pub(crate) struct Set {
    #[command(flatten)]
    pub(crate) pairs: Pairs,

    /// Read pairs from a file; - is standard input
    #[arg(long, value_name = "FILE")]
    pub(crate) from: Option<PathBuf>,

    /// The format of the --from file [default: detected from its name or content]
    #[arg(long, value_name = "FORMAT", value_enum, requires = "from")]
    pub(crate) format: Option<FileFormat>,

    /// Treat the first row of CSV or TSV as data, even if it looks like a header or a title
    #[arg(long, requires = "from")]
    pub(crate) no_header: bool,

    /// Print the previous values, in the same format as `get`
    #[arg(long, conflicts_with = "dry_run")]
    pub(crate) get: bool,

    /// Print what would be set, and send nothing
    #[arg(long)]
    pub(crate) dry_run: bool,
}

// Key-value pairs and the options that apply to all of them. A doc comment would replace the description of `set`.
#[derive(Debug, Args)]
pub(crate) struct Pairs {
    #[command(flatten)]
    pub(crate) words: PairWords,

    /// Expire the keys after this duration, such as 500ms, 30s, 5m, 12h or 7d; `keep` keeps each key's expiry, and
    /// `none` removes it
    #[arg(long, value_name = "DURATION", value_parser = ttl::parse, allow_hyphen_values = true)]
    pub(crate) ttl: Option<Ttl>,

    #[command(flatten)]
    pub(crate) condition: Condition,

    /// Set the content type of values that do not specify their own
    #[arg(long, value_name = "TYPE")]
    pub(crate) content_type: Option<String>,
}

// The precondition for pairs that have none of their own. It is checked atomically with the write. A doc comment would replace
// the description of a command.
#[derive(Debug, Args)]
#[group(multiple = false)]
pub(crate) struct Condition {
    /// Write only if none of the keys exist
    #[arg(long)]
    pub(crate) if_absent: bool,

    /// Write only if all of the keys exist
    #[arg(long)]
    pub(crate) if_exists: bool,

    /// Write only if every key is at this revision
    #[arg(long, value_name = "N", value_parser = revision)]
    pub(crate) if_revision: Option<u64>,

    /// Write only if every key has exactly this value, which is taken without escapes
    #[arg(long, value_name = "VALUE", allow_hyphen_values = true)]
    pub(crate) if_value: Option<OsString>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum FileFormat {
    /// One row per key, with cells separated by `,` `;` or TAB and optional "quotes". An optional header names the
    /// columns: key, value, ttl, content_type
    Csv,
    /// One line per key, as `get` prints it: key, tab, value; escapes: \t \n \r \\ \xHH
    Tsv,
    /// An object with a property for each key, the output of `get --json`, or the request body of /v1/mset
    Json,
    /// One JSON object per line, as `get -o ndjson` prints it: {"key":"a","value":"1"}
    Ndjson,
    /// The request body of /v1/mset in CBOR
    Cbor,
    /// A .env file: NAME=VALUE lines, with # comments, quotes and `export`. Variables are not expanded
    Env,
    /// A Java .properties file
    Properties,
    /// The output of `consul kv export`, whose values are in base64
    Consul,
    /// The input of `wrangler kv bulk put`, whose values are text unless they are marked as base64
    Wrangler,
}

#[derive(Debug, Args)]
pub(crate) struct Login {
    /// The server URL, such as https://HOST:PORT
    #[arg(value_name = "URL")]
    pub(crate) server: String,
    /// Authenticate with this client certificate instead of a token
    #[arg(long, value_name = "FILE", requires = "key")]
    pub(crate) cert: Option<PathBuf>,
    /// The private key of the client certificate
    #[arg(long, value_name = "FILE", requires = "cert")]
    pub(crate) key: Option<PathBuf>,
    /// Allow sending the token without TLS; anyone on the network path can read it
    #[arg(long)]
    pub(crate) plain: bool,
}
