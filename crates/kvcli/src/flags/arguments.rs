//! What each command takes: its arguments and flags with their help. Which commands there are is said in [`super`].

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};
use kvd_types::Ttl;
use kvd_wire::rest::ttl;

use crate::words::{AppendWords, ExpireWords, IncrWords, KeyWords, OneKeyWords, PairWords};

/// A revision as people type it.
fn revision(text: &str) -> Result<u64, &'static str> {
    text.parse().map_err(|_| "a revision is a whole number, such as 41: `kvcli head KEY` tells a key's")
}

fn interval(text: &str) -> Result<Duration, &'static str> {
    match ttl::parse(text) {
        Ok(Ttl::Ms(ms)) => Ok(Duration::from_millis(ms)),
        _ => Err("an interval is a whole number above 0 and ms, s, m, h or d, such as 5s"),
    }
}

/// Keys of a command.
#[derive(Debug, Args)]
pub(crate) struct Keys {
    #[command(flatten)]
    pub(crate) words: KeyWords,

    /// Read keys from a file, one a line, without escapes; - is standard input
    #[arg(long, value_name = "FILE")]
    pub(crate) keys_from: Option<PathBuf>,

    /// The keys in that file end with a NUL byte instead of a newline, and are taken byte for byte
    #[arg(short = '0', long = "null", requires = "keys_from")]
    pub(crate) null: bool,
}

#[derive(Debug, Args)]
pub(crate) struct Get {
    #[command(flatten)]
    pub(crate) keys: Keys,

    /// What the keys held at this revision, where the server keeps versions
    #[arg(long, value_name = "REVISION", value_parser = revision)]
    pub(crate) rev: Option<u64>,

    /// Get all keys that begin with PREFIX, sorted by key; escapes as in other arguments
    ///
    /// The keys are read in pages, each at its own revision; `kvcli export PREFIX` reads them at one revision. If no key has the
    /// prefix, the exit code is 1.
    #[arg(long, value_name = "PREFIX", conflicts_with_all = ["keys_from", "rev", "KEYS", "key", "key-b64"])]
    pub(crate) prefix: Option<OsString>,

    /// Print the keys without that prefix
    #[arg(long, requires = "prefix", conflicts_with_all = ["keys_from", "KEYS", "key", "key-b64"])]
    pub(crate) strip_prefix: bool,
}

#[derive(Debug, Args)]
pub(crate) struct Delete {
    #[command(flatten)]
    pub(crate) keys: Keys,

    /// Delete nothing and exit with 1 if any of the keys is missing
    #[arg(long)]
    pub(crate) require: bool,

    /// Delete all keys that begin with this; escapes as in other arguments
    #[arg(long, value_name = "PREFIX", conflicts_with_all = ["keys_from", "require", "KEYS", "key", "key-b64"])]
    pub(crate) prefix: Option<OsString>,

    /// Delete all keys of the database
    #[arg(long, conflicts_with_all = ["prefix", "keys_from", "require", "KEYS", "key", "key-b64"])]
    pub(crate) all: bool,

    /// Don't ask whether --prefix or --all is meant
    #[arg(long)]
    pub(crate) yes: bool,
}

/// A command that takes one key.
#[derive(Debug, Args)]
pub(crate) struct OneKey {
    #[command(flatten)]
    pub(crate) words: OneKeyWords,
}

#[derive(Debug, Args)]
pub(crate) struct Incr {
    #[command(flatten)]
    pub(crate) words: IncrWords,
}

#[derive(Debug, Args)]
pub(crate) struct Append {
    #[command(flatten)]
    pub(crate) words: AppendWords,
}

#[derive(Debug, Args)]
pub(crate) struct Expire {
    #[command(flatten)]
    pub(crate) words: ExpireWords,
}

#[derive(Debug, Args)]
pub(crate) struct Rollback {
    #[command(flatten)]
    pub(crate) words: OneKeyWords,

    /// The revision whose value is wanted back; `kvcli history` lists them
    #[arg(long, value_name = "REVISION", value_parser = revision)]
    pub(crate) to: u64,
}

#[derive(Debug, Args)]
pub(crate) struct Watch {
    /// Only keys that begin with this; escapes as in other arguments: \, \= \\ \n \t \xHH
    pub(crate) prefix: Option<OsString>,

    /// Begin with this revision instead of with what comes next
    #[arg(long, value_name = "REVISION", value_parser = revision)]
    pub(crate) from: Option<u64>,
}

#[derive(Debug, Args)]
pub(crate) struct Stats {
    /// Look again and again, until interrupted, and tell how much happens each second
    ///
    /// A terminal shows the newest figures. A pipe gets a line for each look but the first, fields between tabs under one line
    /// with their names.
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
    /// Only keys that begin with this; escapes as in other arguments: \, \= \\ \n \t \xHH
    pub(crate) prefix: Option<OsString>,

    /// Write to this file instead of standard output; it appears when it is whole
    #[arg(short, long, value_name = "FILE")]
    pub(crate) file: Option<PathBuf>,

    /// What is written
    #[arg(long, value_name = "FORMAT", value_enum, default_value = "ndjson")]
    pub(crate) format: ExportFormat,

    /// In no order: quicker where there are many millions of keys
    #[arg(long)]
    pub(crate) unsorted: bool,

    /// Remove PREFIX from each key; only with --format env
    #[arg(long, requires = "prefix")]
    pub(crate) strip_prefix: bool,
}

/// What an export is written in.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum ExportFormat {
    /// A line of JSON for each key
    Ndjson,
    /// A CBOR sequence: binary values don't grow
    Cbor,
    /// A .env file that a POSIX shell can also read; has no expiries or content types
    Env,
}

#[derive(Debug, Args)]
pub(crate) struct Import {
    /// A file that `export` has written, or one of pairs as `set --from` takes it; - is standard input
    pub(crate) file: PathBuf,

    /// What a file of pairs holds [default: detected from its name or content]
    #[arg(long, value_name = "FORMAT", value_enum)]
    pub(crate) format: Option<FileFormat>,

    /// The first line of CSV is a pair, also where it reads key,value
    #[arg(long)]
    pub(crate) no_header: bool,

    /// Which keys are set
    #[arg(long, value_name = "MODE", value_enum, default_value = "upsert")]
    pub(crate) mode: ImportMode,

    /// Take only this database of a Redis snapshot, into the database of --db [default: each into its own]
    #[arg(long, value_name = "N")]
    pub(crate) database: Option<u64>,

    /// Import a file that has only part of its source's data, such as the snapshot of one Redis Cluster node
    #[arg(long)]
    pub(crate) allow_partial: bool,

    /// Pass over so many items at the beginning: an import that failed says how many are done
    #[arg(long, value_name = "N", default_value_t = 0)]
    pub(crate) skip: u64,
}

/// What an import does with keys that have a value, and with those that have none.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum ImportMode {
    /// All keys of the file
    Upsert,
    /// Only keys that have no value yet; the others stay as they are
    Insert,
    /// Only keys that have a value; no new ones come
    Replace,
}

#[derive(Debug, Args)]
pub(crate) struct Txn {
    /// The script; - is standard input, as is no name at all
    #[arg(default_value = "-")]
    pub(crate) file: PathBuf,
}

/// What can be done with an interactive transaction.
#[derive(Debug, Subcommand)]
pub(crate) enum Tx {
    /// Begin one, and print its id
    Begin {
        /// Only reads, lists included, all of one revision
        #[arg(long)]
        read_only: bool,
    },
    /// Make its changes visible, all of them together
    Commit,
    /// End it without a trace
    Rollback,
}

#[derive(Debug, Args)]
pub(crate) struct List {
    /// Only keys that begin with this; escapes as in other arguments: \, \= \\ \n \t \xHH
    pub(crate) prefix: Option<OsString>,

    /// Put keys together that have this behind the prefix, as folders: each is listed once, up to there
    #[arg(long, value_name = "TEXT")]
    pub(crate) delimiter: Option<OsString>,

    /// In the order of their bytes; the server then looks at all keys several times
    #[arg(long)]
    pub(crate) sort: bool,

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

    /// What that file holds [default: detected from its name or content]
    #[arg(long, value_name = "FORMAT", value_enum, requires = "from")]
    pub(crate) format: Option<FileFormat>,

    /// The first line of CSV is a pair, also where it reads key,value
    #[arg(long, requires = "from")]
    pub(crate) no_header: bool,

    /// Print what the keys held before, as `get` does
    #[arg(long, conflicts_with = "dry_run")]
    pub(crate) get: bool,

    /// Print what would be set, and send nothing
    #[arg(long)]
    pub(crate) dry_run: bool,
}

/// Pairs, and what is to be true of all of them.
#[derive(Debug, Args)]
pub(crate) struct Pairs {
    #[command(flatten)]
    pub(crate) words: PairWords,

    /// The values go by themselves after this: 500ms, 30s, 5m, 12h, 7d; `keep` leaves each its expiry, `none` gives none
    #[arg(long, value_name = "DURATION", value_parser = ttl::parse, allow_hyphen_values = true)]
    pub(crate) ttl: Option<Ttl>,

    #[command(flatten)]
    pub(crate) condition: Condition,

    /// Stored with each value that names none of its own, and given back with it
    #[arg(long, value_name = "TYPE")]
    pub(crate) content_type: Option<String>,
}

/// Judged for each pair that has no condition of its own, in the same instant as the change.
#[derive(Debug, Args)]
#[group(multiple = false)]
pub(crate) struct Condition {
    /// Only if no key has a value yet
    #[arg(long)]
    pub(crate) if_absent: bool,

    /// Only if every key has a value already
    #[arg(long)]
    pub(crate) if_exists: bool,

    /// Only if every key's revision is this one
    #[arg(long, value_name = "N", value_parser = revision)]
    pub(crate) if_revision: Option<u64>,
}

/// What a file of pairs holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum FileFormat {
    /// As spreadsheets save it: a line each, `,` `;` or TAB between cells, "quotes" around them where needed. A first line that
    /// names its columns is a header: key, value, ttl, content_type
    Csv,
    /// A line each: key, tab, value, escapes \t \n \r \\ \xHH, as `get` prints them
    Tsv,
    /// The body of /v1/mset: {"items":[{"key":"a","value":"1"}]}
    Json,
    /// An item of that body a line: {"key":"a","value":"1"}; also what `get -o ndjson` prints
    Ndjson,
    /// The same body in CBOR
    Cbor,
    /// A .env file: NAME=VALUE lines, with # comments, quotes and `export`. Variables are not expanded
    Env,
}

/// What `login` takes.
#[derive(Debug, Args)]
pub(crate) struct Login {
    /// Where the server is: https://HOST:PORT
    #[arg(value_name = "URL")]
    pub(crate) server: String,
    /// The authority of the server's certificate, which `kvd cert new` calls ca.pem; without it one that the system trusts
    #[arg(long, value_name = "FILE")]
    pub(crate) cacert: Option<PathBuf>,
    /// Your own certificate, for a server that asks for one; then no secret is asked for
    #[arg(long, value_name = "FILE", requires = "key")]
    pub(crate) cert: Option<PathBuf>,
    /// The private key of that certificate
    #[arg(long, value_name = "FILE", requires = "cert")]
    pub(crate) key: Option<PathBuf>,
    /// Send the token without TLS, too, where everybody on the way can read it
    #[arg(long)]
    pub(crate) plain: bool,
}
