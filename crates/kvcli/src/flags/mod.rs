//! Defines the subcommands and their help texts. `arguments` defines the per-command options, and `global` the shared
//! options.

mod access;
mod activity;
mod administration;
mod advice;
mod arguments;
mod backup;
mod collections;
mod coordination;
mod editing;
mod global;
mod help;
mod mirror;
mod placement;
mod prefixes;
mod redis;
#[cfg(test)]
mod tests;
mod tree;
mod usage;

use std::ffi::OsString;
use std::path::PathBuf;

use clap::{FromArgMatches as _, Parser, Subcommand};

pub(crate) use access::AccessChange;
pub(crate) use activity::{Slow, Top};
pub(crate) use administration::{Clients, ClientsAction, Config, ConfigAction};
pub(crate) use arguments::{
    Append, Condition, Delete, Export, ExportFormat, FileFormat, Get, Import, ImportMode, Incr, Keys, List, Login,
    OneKey, Pairs, Rollback, Set, Stats, Tx, Txn,
};
pub(crate) use backup::{Backup, BackupCommand, PruneBackups, RestoreBackup};
pub(crate) use collections::{Add, CollectionType, Members, Pop, Remove};
pub(crate) use coordination::{Lock, Publish, Subscribe, Watch};
pub(crate) use editing::{CopyKey, Edit, RenameKey};
pub(crate) use global::{Format, Global, KeyFormat};
pub(crate) use mirror::{Cutover, Mirror, MirrorCommand, RedisOptions};
pub(crate) use placement::{Doubt, options_in_values};
pub(crate) use prefixes::{Diff, Expire, ManyKeys, Persist};
pub(crate) use redis::Redis;
pub(crate) use tree::{all_commands, commands_to_complete};
pub(crate) use usage::{Usage, Use};

/// Command-line client for the kvd key-value store
#[derive(Debug, Parser)]
#[command(name = "kvcli", version, max_term_width = 100)]
#[command(after_help = format!("{}\n\n{}", help::EXAMPLES, help::EXIT_CODES))]
pub(crate) struct Cli {
    #[command(flatten)]
    pub(crate) global: Global,
    #[command(subcommand)]
    pub(crate) command: Command,
    /// The full name of the subcommand, such as `backup list`.
    #[arg(skip)]
    pub(crate) name: String,
    /// The options that lose their effect because of their place.
    #[arg(skip)]
    pub(crate) doubts: Vec<Doubt>,
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub(crate) enum MemberChange {
    /// Transfer leadership to the member
    Lead,
    /// Remove the member from the cluster
    Remove,
}

impl Cli {
    /// Parses the process arguments. On a usage error, prints it and exits.
    pub(crate) fn parse_args() -> Cli {
        let words: Vec<OsString> = std::env::args_os().collect();
        Cli::parse_words(tree::named_commands(&words), help::program_parser, &words)
            .unwrap_or_else(|error| error.exit())
    }

    /// Parses a line of `kvcli shell`. It accepts the usual arguments of `kvcli`, and `begin`, `commit` and `rollback`
    /// without `tx`.
    pub(crate) fn parse_line(mut words: Vec<OsString>) -> Result<Cli, clap::Error> {
        match (words[0].to_str(), words.len()) {
            // `rollback KEY` is a different command, which restores an old version.
            (Some("begin" | "commit"), _) | (Some("rollback"), 1) => words.insert(0, "tx".into()),
            // A bare `help` shows the short help. `help COMMAND` shows the details.
            (Some("help"), 1) => words[0] = "-h".into(),
            _ => {}
        }

        Cli::parse_words(tree::named_commands(&words).no_binary_name(true), help::shell_parser, &words)
    }

    /// Parses `words` with the `reduced` parser. Only the `complete` parser can show the help or explain an error.
    fn parse_words(
        reduced: clap::Command,
        complete: fn() -> clap::Command,
        words: &[OsString],
    ) -> Result<Cli, clap::Error> {
        let parse = |parser| {
            let mut parser = placement::allow_dashes_in_keys(parser, words);
            parser.try_get_matches_from_mut(words).map(|matches| (parser, matches))
        };
        let parsed = parse(reduced).or_else(|_| parse(complete()));
        let (mut parser, matches) = parsed.map_err(|error| advice::advise(error, words))?;
        let cli = Cli::from_arg_matches(&matches).map_err(|error| error.format(&mut parser))?;

        let names = placement::subcommands(&matches);
        let words = if parser.is_no_binary_name_set() { words } else { &words[1..] };
        let mut doubts = placement::overridden_options(&parser, &names, words)?;

        let taken_as_data = match &cli.command {
            Command::Redis(redis) => placement::options_in_redis_command(redis, words),
            _ => placement::options_in_values(&parser, &names, words),
        };
        doubts.extend(taken_as_data.into_iter().map(Doubt::new));
        Ok(Cli { name: names.join(" "), doubts, ..cli })
    }
}

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub(crate) enum Command {
    /// Print the values of keys
    ///
    /// In a pipe, a single key prints the exact bytes of its value. Several keys print one tab-separated line each,
    /// which `set --from - --format tsv` can read back. Named keys are read at the same revision. Missing keys are
    /// reported on standard error and set the exit code to 1; the other keys are still printed.
    #[command(after_help = "\
Examples:
  kvcli get user:1
  kvcli get key1,key2,key3
  kvcli get -k 'a,b=c' > value.bin
  kvcli get --prefix user/                   all keys with this prefix
  kvcli get config --rev 41                  the value at revision 41
  kvcli list -0 user/ | kvcli get --keys-from - -0 -o ndjson")]
    Get(Get),

    /// Set one or more keys atomically
    ///
    /// Either all pairs are written or none are. Ambiguous arguments are rejected: a comma that could be part of a
    /// value, as in url=http://h/?a=1,b=2 or addr='1 Main St, apt=2', and a backslash other than in \, and \=. Use -f
    /// to pass such a pair literally, or --escapes to decode sequences such as \n.
    ///
    /// Files may be UTF-8 or UTF-16, with Unix or Windows line endings. CSV cells may be separated by `,` `;` or TAB.
    #[command(
        visible_alias = "put",
        after_help = r"Examples:
  kvcli set key1=val,key2=123,key3=xyz
  kvcli set 'greeting=hello\, world'         a comma inside a value
  kvcli set -f 'greeting=hello, world'       the same value, without escapes
  tar c dir | kvcli set backup -             read the value from standard input
  kvcli set config --value-file config.json
  kvcli set -F logo=logo.png -F icon=icon.png
  kvcli set -k a --value 1 -k b --value-file b.bin
  kvcli set --from people.csv                a spreadsheet with the columns key and value
  kvcli set --from .env
  kvcli get a,b | kvcli set --from - --format tsv
  kvcli get a,b -o ndjson | kvcli set --from - --format ndjson
  kvcli set lock=me --if-absent --ttl 30s    acquire a lock that expires after 30 seconds
  kvcli set state=done --if-value running    compare and swap
  kvcli set state=new --get                  also print the previous value"
    )]
    Set(Set),

    /// Delete one or more keys atomically
    #[command(visible_aliases = ["del", "rm"], after_help = "\
Examples:
  kvcli delete key1,key2
  kvcli delete -k 'a,b'
  kvcli delete --require key1,key2       delete only if both keys exist
  kvcli delete --prefix tmp/ --dry-run   print the keys with this prefix, and delete nothing
  kvcli delete --prefix tmp/ --yes       delete all keys with this prefix, without a prompt
  kvcli list -0 tmp/ | grep -z draft | kvcli delete --keys-from - -0")]
    Delete(Delete),

    #[command(visible_alias = "cp")]
    Copy(CopyKey),

    #[command(visible_alias = "mv")]
    Rename(RenameKey),

    Edit(Edit),

    Members(Members),

    Add(Add),

    Remove(Remove),

    Pop(Pop),

    Redis(Redis),

    /// Check whether keys exist
    ///
    /// For one key, nothing is printed. For several keys, one line is printed per key. The exit code is 0 if all keys
    /// exist, and 1 otherwise.
    #[command(after_help = "\
Examples:
  kvcli exists user:1 && echo there
  kvcli exists a,b,c")]
    Exists(Keys),

    /// Increment an integer value and print the result
    ///
    /// A missing key counts as 0. The increment is atomic, so concurrent increments are never lost. With --field
    /// or --member, the command increments a member of a collection, and BY may have a fraction.
    #[command(
        override_usage = "kvcli incr [OPTIONS] KEY [BY]\n       kvcli incr [OPTIONS] -k KEY [BY]",
        after_help = "\
Examples:
  kvcli incr visits
  kvcli incr stock -5
  kvcli incr -k 'a,b' 10
  kvcli incr user:1 --field visits
  kvcli incr scores 2.5 --member ada"
    )]
    Incr(Incr),

    /// Append to a value and print its new length
    ///
    /// A missing key is treated as an empty value.
    #[command(
        override_usage = "kvcli append [OPTIONS] KEY VALUE|-\n       kvcli append [OPTIONS] -k KEY --value VALUE",
        after_help = r"Examples:
  kvcli append log 'started\n' --escapes
  date | kvcli append log -
  kvcli append -k log --value 'literal text, without escapes'"
    )]
    Append(Append),

    /// Show a key's remaining time to live
    ///
    /// A terminal shows a readable duration, or `never` for a key that does not expire. In a pipe, the output is in
    /// milliseconds, or `none`.
    #[command(after_help = "\
Examples:
  kvcli ttl session
  kvcli ttl session --json")]
    Ttl(OneKey),

    Expire(Expire),

    Persist(Persist),

    /// List all keys, or the keys that start with PREFIX
    ///
    /// Keys are unordered unless --sort, --delimiter, --after or --limit is given. A key that exists throughout the listing
    /// appears exactly once, even with concurrent writes.
    ///
    /// To pass the keys to get, exists or delete, use -0 and `--keys-from - -0`. Do not pass them as arguments, as xargs
    /// does: an argument is split at commas, so the command could read or delete other keys.
    #[command(
        visible_alias = "ls",
        alias = "keys",
        after_help = "\
Examples:
  kvcli list
  kvcli list user: --sort
  kvcli list user: --after user:42 -n 20     list the next 20 keys
  kvcli list --key-format literal --after \"$key\"     continue after a key from JSON output
  kvcli list photos/ --delimiter /           list keys like the entries of a directory
  kvcli list -0 | grep -z draft | kvcli get --keys-from - -0"
    )]
    List(List),

    /// Show a key's size, revision and content type
    #[command(after_help = "\
Examples:
  kvcli head user:1
  kvcli head -k a/b --json")]
    Head(OneKey),

    /// List the stored versions of a key, newest first
    #[command(after_help = "\
Examples:
  kvcli history config
  kvcli get config --rev 41
  kvcli rollback config --to 41

The server keeps versions when it is started with --history N.")]
    History(OneKey),

    /// Restore the value that a key had at an earlier revision
    #[command(after_help = "\
Examples:
  kvcli rollback config --to 41

The key keeps its current expiry. A deleted key gets the expiry of the restored version, unless that has passed.")]
    Rollback(Rollback),

    /// Run a script as one atomic transaction
    ///
    /// Each line is a kvcli command without the leading `kvcli`. Quoting works as in a shell, a quoted value may span
    /// several lines, and # starts a comment. The available operations are set, get, delete, incr, append, expire,
    /// persist, add and remove.
    ///
    /// Optional `check` lines come first. If any check fails, only the operations after `else` run, and the exit code
    /// is 5.
    #[command(after_help = r"A script:
  check stock revision 41        others: absent, exists, value TEXT, etag TAG
  incr stock -1
  set 'order/7=2 apples' --ttl 30d
  get stock
  else
  get stock

Examples:
  kvcli txn order.txt
  printf 'incr a -5\nincr b 5\n' | kvcli txn
  kvcli txn --json <<< 'get a,b'")]
    Txn(Txn),

    /// Begin, commit or roll back an interactive transaction
    ///
    /// Pass the transaction ID to other commands with --tx or KVD_TX. They read a snapshot plus the transaction's own
    /// writes, which other clients see only after the commit.
    ///
    /// Transactions are optimistic and take no locks. If another client has changed data that the transaction read,
    /// `commit` writes nothing and exits with code 5; run the transaction again. If `begin` fails and leaves KVD_TX
    /// empty, commands exit with code 2 until you unset KVD_TX.
    ///
    /// Reads from several partitions are guaranteed to be consistent with each other only if the commit succeeds.
    #[command(after_help = "\
Examples:
  export KVD_TX=$(kvcli tx begin)
  balance=$(kvcli get balance)
  kvcli set balance=$((balance - 10))
  kvcli tx commit
  unset KVD_TX")]
    Tx {
        #[command(subcommand)]
        command: Tx,
    },

    /// Start an interactive shell that uses one connection
    ///
    /// Each line is a kvcli command without the leading `kvcli`, quoted as in a shell. Tab completes commands and keys,
    /// Ctrl-C cancels the running command, and Ctrl-D exits. The commands between `begin` and `commit` or `rollback`
    /// form one transaction, and the prompt shows when a transaction is open.
    ///
    /// If standard input is not a terminal, it is run as a script. The script stops at the first command that fails,
    /// and kvcli exits with that command's exit code.
    #[command(after_help = "\
Examples:
  kvcli shell
  kvcli shell < nightly.kvd
  printf 'begin\\nincr a -5\\nincr b 5\\ncommit\\n' | kvcli shell")]
    Shell,

    Watch(Watch),

    Lock(Lock),

    Subscribe(Subscribe),

    Publish(Publish),

    Diff(Diff),

    /// Export a consistent snapshot of the store, a database or a prefix
    ///
    /// Without PREFIX or a database, the export has all databases and the function libraries. PREFIX selects keys of
    /// one database, unless you add --db all. Keys have their values, content types and expiry times, and are sorted,
    /// so you can compare two exports line by line.
    ///
    /// If no key starts with PREFIX, or if an empty export would replace FILE, the exit code is 1 and FILE is unchanged.
    #[command(after_help = "\
Examples:
  kvcli export -f backup.ndjson
  kvcli export user: | gzip > users.ndjson.gz
  kvcli export app/ --format env --strip-prefix -f .env
  kvcli export --format cbor -f backup.cbor
  kvcli export --format resp | redis-cli --pipe")]
    Export(Export),

    /// Import keys from an export, a table or another store
    ///
    /// Keys are written in atomic batches of up to 1,000; the import as a whole is not atomic. Keys that are not in the
    /// file are left unchanged. A truncated export is reported as an error. After a failure, run the import again or
    /// resume it with --skip. CSV, NDJSON and the output of `get` are read as in `set --from`, but without a size
    /// limit.
    ///
    /// Each key is written to the database recorded in the file. With --db N, all keys are written to database N, and
    /// the file must be an export of one database. An export's function libraries are loaded first, unless you pass
    /// --prefix. --mode selects them by name, as it selects keys.
    ///
    /// Also reads Redis and Valkey snapshots (RDB), the JSON of Consul and etcd, and wrangler's bulk files. Keys of
    /// types that kvd lacks are skipped and counted, and the exit code is 8. A file that is known to be partial
    /// is rejected unless you pass --allow-partial.
    #[command(after_help = "\
Examples:
  kvcli import backup.ndjson
  gunzip < users.ndjson.gz | kvcli import -
  kvcli import people.csv
  kvcli import .env --prefix app/ --dry-run
  kvcli import /var/lib/redis/dump.rdb
  consul kv export | kvcli import -
  kvcli import backup.ndjson --mode insert     keep existing keys unchanged
  kvcli delete --all && kvcli import backup.ndjson    replace one database")]
    Import(Import),

    Backup(Backup),

    Mirror(Mirror),

    /// Show server statistics
    ///
    /// In a cluster, the data and the operations cover all members, and the command fails if a member does not respond.
    /// The other figures describe the member that responds.
    ///
    /// ops.get counts the keys that are read by name. It omits listings and exports, and therefore `get --prefix`.
    #[command(
        visible_alias = "metrics",
        after_help = "\
Examples:
  kvcli stats
  kvcli stats | grep '^ops'
  kvcli stats --json | jq .keys
  kvcli stats --local --url db2:7480         one member of a cluster
  kvcli stats --watch                        refresh every second, with rates
  kvcli stats --watch=10s >> load.tsv"
    )]
    Stats(Stats),

    Top(Top),

    #[command(alias = "slowlog")]
    Slow(Slow),

    Clients(Clients),

    Config(Config),

    /// Check that the server is ready, and show the response time
    #[command(after_help = "\
Examples:
  kvcli ping
  until kvcli ping -q; do sleep 1; done")]
    Ping,

    /// Save a server's URL and token for later commands
    ///
    /// Prompts for the token, or reads it from a pipe. To create a token, run `kvd token create NAME` on the server.
    /// The token is saved in a file that only you can read, in the same directory as ~/.config/kvd/cli.toml.
    #[command(after_help = "\
Examples:
  kvcli login https://db1.example:7481 --cacert ca.pem
  kvcli login https://db2.example:7481 --profile db2      for `kvcli --profile db2 get KEY`
  ssh db1 kvd token create me --admin | kvcli login https://db1.example:7481 --cacert ca.pem")]
    Login(Login),

    /// Show the cluster's members, how many of them can fail, and any alarms
    ///
    /// In a partitioned cluster, the output also shows how much data each node holds and the progress of replica moves.
    #[command(after_help = "\
Examples:
  kvcli status
  kvcli status --wait
  kvcli status --json | jq -e .healthy")]
    Status {
        /// Wait until the cluster is healthy and no replica is moving, and show the progress
        #[arg(long)]
        wait: bool,
    },

    /// Transfer leadership to a cluster member, or remove a member
    #[command(after_help = "\
Examples:
  kvcli member lead 4
  kvcli member remove 4     remove member 4 from the cluster, which stops its server

`kvcli status` lists the members and their IDs. With cluster.leader_zone, a member outside that
zone can be made the leader only while the zone has no healthy member.")]
    Member {
        /// The action to perform
        change: MemberChange,
        /// The member's ID or peer address
        member: String,
    },

    /// Show your identity and permissions
    #[command(after_help = "\
Examples:
  kvcli whoami")]
    Whoami,

    /// Take a snapshot on the server, which speeds up its next start
    ///
    /// Waits until the snapshot is complete. The server also takes snapshots automatically; `kvcli stats` shows the
    /// revision of the latest snapshot.
    #[command(after_help = "\
Examples:
  kvcli snapshot
  kvcli stats | grep snapshot")]
    Snapshot,

    /// Show whether the store accepts writes, or change that
    #[command(after_help = "\
Examples:
  kvcli access
  kvcli access read-only --reason 'moving to db2'")]
    Access {
        #[command(subcommand)]
        change: Option<AccessChange>,
    },

    /// Print a shell completion script
    #[command(after_help = "\
Examples:
  source <(kvcli completions bash)           in ~/.bashrc
  source <(kvcli completions zsh)            in ~/.zshrc, after compinit
  kvcli completions fish > ~/.config/fish/completions/kvcli.fish")]
    Completions {
        /// The shell to generate completions for
        shell: clap_complete::Shell,
    },

    /// Generate a manual page for each command
    #[command(after_help = "\
Examples:
  kvcli man ~/.local/share/man/man1
  man kvcli-set")]
    Man {
        /// The output directory; created if it does not exist
        directory: PathBuf,
    },

    /// Show the server's version, limits and features
    #[command(after_help = "\
Examples:
  kvcli info
  kvcli info | grep '^limits'")]
    Info,
}
