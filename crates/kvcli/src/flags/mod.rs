//! Every command with its help: what can be typed; `arguments` has what each takes, `global` what all do. Knows nothing of what
//! it means or how it is carried out.

mod advice;
mod arguments;
mod editing;
mod global;
#[cfg(test)]
mod tests;

use std::ffi::OsString;
use std::path::PathBuf;

use clap::{CommandFactory as _, FromArgMatches as _, Parser, Subcommand};

pub(crate) use arguments::{
    Append, Condition, Delete, Expire, Export, ExportFormat, FileFormat, Get, Import, ImportMode, Incr, Keys, List,
    Login, OneKey, Pairs, Rollback, Set, Stats, Tx, Txn, Watch,
};
pub(crate) use editing::{CopyKey, Edit, RenameKey};
pub(crate) use global::{Format, Global};

/// Set, get and delete keys of a kvd server.
#[derive(Debug, Parser)]
#[command(name = "kvcli", version, max_term_width = 100, after_help = EXAMPLES)]
pub(crate) struct Cli {
    #[command(flatten)]
    pub(crate) global: Global,
    #[command(subcommand)]
    pub(crate) command: Command,
}

/// What can become of a member of a cluster.
#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub(crate) enum MemberChange {
    /// It leads
    Lead,
    /// It is none any more
    Remove,
}

const EXAMPLES: &str = "\
Examples:
  kvcli set key1=val,key2=123,key3=xyz   all three or none
  kvcli get key1,key2,key3
  kvcli delete key1,key2
  kvcli incr visits                      a counter that any number of clients may add to
  kvcli set session=abc --ttl 30m        goes by itself
  kvcli txn transfer.txt                 many operations and checks as one: see `kvcli txn --help`
  kvcli stats
  kvcli set -k notes/today --value-file today.txt
  kvcli get -k notes/today > copy.txt

Exit codes: 0 ok, 1 a key is missing, 2 usage, 3 server not reachable or not ready,
4 server error, 5 condition or conflict, 6 not authorised, 7 limit, 8 bad input file,
130 interrupted.";

/// What the shell has besides.
const SHELL: &str = "\
In a shell:
  begin [--read-only]   all commands from here on are one transaction
  commit, rollback      its end: all of it is done, or nothing
  exit                  the shell's end, as Ctrl-D";

impl Cli {
    /// What the command line says. Where that is nothing, says so and ends the program.
    pub(crate) fn of_program() -> Cli {
        let words: Vec<OsString> = std::env::args_os().collect();
        Cli::try_parse_from(&words).unwrap_or_else(|error| advice::advise(error, &words).exit())
    }

    /// What a line of the shell says: the same as behind `kvcli`, and `begin`, `commit` and `rollback` without `tx`.
    pub(crate) fn parse_line(mut words: Vec<OsString>) -> Result<Cli, clap::Error> {
        match (words[0].to_str(), words.len()) {
            // With a key `rollback` is another command.
            (Some("begin" | "commit"), _) | (Some("rollback"), 1) => words.insert(0, "tx".into()),
            // A screenful; `help COMMAND` tells everything.
            (Some("help"), 1) => words[0] = "-h".into(),
            _ => {}
        }
        let mut command = Cli::command().no_binary_name(true).after_help(SHELL);
        let matches = command.try_get_matches_from_mut(&words).map_err(|error| advice::advise(error, &words))?;
        Cli::from_arg_matches(&matches).map_err(|error| error.format(&mut command))
    }
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Print the values of keys
    ///
    /// One key piped gives the exact bytes of its value and nothing else. Several give one line each, key and value with a tab
    /// between them, as `set --from - --format tsv` reads them. All values are of one revision. Missing keys are named on
    /// standard error and make the exit code 1; the others are still printed.
    #[command(after_help = "\
Examples:
  kvcli get user:1
  kvcli get key1,key2,key3
  kvcli get -k 'a,b=c' > value.bin
  kvcli get --prefix user/                   all keys that begin with it
  kvcli get config --rev 41                  as it was then
  kvcli list -0 | xargs -0 -n 1000 kvcli get -o ndjson --")]
    Get(Get),

    /// Give keys a value, all of them or none
    ///
    /// All pairs of one call are one atomic change. Where a comma may belong to a value instead of beginning a pair, as in
    /// url=http://h/?a=1,b=2 and in addr='1 Main St, apt=2', and where a value is a path such as C:\temp, nothing is set: -f
    /// takes a pair as it is. A space at the beginning of a key behind a comma is written \x20.
    ///
    /// Files may be saved by any program: CSV with `,` `;` or TAB between cells, UTF-8 or UTF-16, lines that end as on Windows.
    #[command(
        visible_alias = "put",
        after_help = r"Examples:
  kvcli set key1=val,key2=123,key3=xyz
  kvcli set 'greeting=hello\, world'         a comma inside a value
  kvcli set -f 'greeting=hello, world'       the same, without escapes
  tar c dir | kvcli set backup -             the value from standard input
  kvcli set config --value-file config.json
  kvcli set -F logo=logo.png -F icon=icon.png
  kvcli set -k a --value 1 -k b --value-file b.bin
  kvcli set --from people.csv                a table from a spreadsheet: key, value
  kvcli set --from .env
  kvcli get a,b | kvcli set --from - --format tsv
  kvcli get a,b -o ndjson | kvcli set --from - --format ndjson
  kvcli set lock=me --if-absent --ttl 30s    only if nobody has it, and not for ever
  kvcli set state=new --get                  and print what it was"
    )]
    Set(Set),

    /// Remove keys, all of them in one atomic change
    #[command(visible_aliases = ["del", "rm"], after_help = "\
Examples:
  kvcli delete key1,key2
  kvcli delete -k 'a,b'
  kvcli delete --require key1,key2       both or none
  kvcli delete --prefix tmp/ --yes       all that begin with it; asks without --yes")]
    Delete(Delete),

    #[command(visible_alias = "cp")]
    Copy(CopyKey),

    #[command(visible_alias = "mv")]
    Rename(RenameKey),

    Edit(Edit),

    /// Tell whether keys are there
    ///
    /// One key: nothing is printed, the exit code is 0 or 1. Several: a line each, and 1 if any is missing.
    #[command(after_help = "\
Examples:
  kvcli exists user:1 && echo there
  kvcli exists a,b,c")]
    Exists(Keys),

    /// Add to a decimal value, and print the sum
    ///
    /// A key that is missing counts as 0. However many clients do so at once, nothing is lost.
    #[command(
        override_usage = "kvcli incr [OPTIONS] KEY [BY]\n       kvcli incr [OPTIONS] -k KEY [BY]",
        after_help = "\
Examples:
  kvcli incr visits
  kvcli incr stock -5
  kvcli incr -k 'a,b' 10"
    )]
    Incr(Incr),

    /// Add to the end of a value, and print its new length
    ///
    /// A key that is missing counts as empty.
    #[command(
        override_usage = "kvcli append [OPTIONS] KEY VALUE|-\n       kvcli append [OPTIONS] -k KEY --value VALUE",
        after_help = r"Examples:
  kvcli append log 'started\n'
  date | kvcli append log -
  kvcli append -k log --value 'as it is, without escapes'"
    )]
    Append(Append),

    /// Tell when a value goes by itself: on a terminal as people say it, in a pipe in milliseconds
    ///
    /// A value that stays is `never`, in a pipe `none`.
    #[command(after_help = "\
Examples:
  kvcli ttl session
  kvcli ttl session --json")]
    Ttl(OneKey),

    /// Have a value go by itself after a time
    #[command(
        override_usage = "kvcli expire [OPTIONS] KEY DURATION\n       kvcli expire [OPTIONS] -k KEY DURATION",
        after_help = "\
Examples:
  kvcli expire session 30m
  kvcli expire -k 'a,b' 500ms"
    )]
    Expire(Expire),

    /// Have a value stay that was to go by itself
    #[command(after_help = "\
Examples:
  kvcli persist session")]
    Persist(OneKey),

    /// List the keys, or those that begin with PREFIX
    ///
    /// In no order, unless --sort or --delimiter is given. A key that is there all the time is listed once, whatever else
    /// changes meanwhile.
    #[command(
        visible_alias = "ls",
        alias = "keys",
        after_help = "\
Examples:
  kvcli list
  kvcli list user: --sort
  kvcli list photos/ --delimiter /           what is in that folder, and its folders
  kvcli list -0 | xargs -0 -n 1 kvcli head -k"
    )]
    List(List),

    /// Tell a key's size, revision and content type without its value
    #[command(after_help = "\
Examples:
  kvcli head user:1
  kvcli head -k a/b --json")]
    Head(OneKey),

    /// List the versions that the server keeps of a key, newest first
    #[command(after_help = "\
Examples:
  kvcli history config
  kvcli get config --rev 41
  kvcli rollback config --to 41

The server keeps versions when it is started with --history N.")]
    History(OneKey),

    /// Make what a key held at a revision its newest version
    #[command(after_help = "\
Examples:
  kvcli rollback config --to 41")]
    Rollback(Rollback),

    /// Carry out a script of operations, all of them or none
    ///
    /// A line is what would be typed behind `kvcli`, in quotes as in a shell, where a value may have several lines; # begins a
    /// comment. The operations are set, get,
    /// delete, incr, append, expire and persist. `check` lines come first and must all hold; if one does not, what follows `else`
    /// is done instead, or nothing, and the exit code is 5.
    #[command(after_help = r"A script:
  check stock revision 41        others: absent, exists, value TEXT, etag TAG
  incr stock -1
  set 'order/7=2 apples' --ttl 30d
  get stock
  else
  get stock

Examples:
  kvcli txn order.txt
  printf 'incr a -5
incr b 5
' | kvcli txn
  kvcli txn --json <<< 'get a,b'")]
    Txn(Txn),

    /// Begin, commit or roll back an interactive transaction
    ///
    /// Commands with its id, in --tx or KVD_TX, see one revision and what they themselves have written; others see it when it is
    /// committed. Nothing is locked: when another commit has changed what was read, `commit` fails with exit code 5, nothing has
    /// happened, and the transaction is to be begun again. When `begin` fails, KVD_TX is set and empty: until it is unset,
    /// commands are refused with exit code 2.
    ///
    /// With partitions, reads of several partitions are of one moment only if the commit succeeds.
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

    /// Type commands one after the other, over one connection
    ///
    /// A line is what would be typed behind `kvcli`, in quotes as in a shell. Tab completes commands and keys, Ctrl-C ends a
    /// command that runs, Ctrl-D the shell. From `begin` to `commit` or `rollback` all commands are one interactive transaction,
    /// which the prompt shows.
    ///
    /// Where standard input is no terminal, it is a script: it stops at the first command whose exit code is not 0, and ends
    /// with that code.
    #[command(after_help = "\
Examples:
  kvcli shell
  kvcli shell < nightly.kvd
  printf 'begin
incr a -5
incr b 5
commit
' | kvcli shell")]
    Shell,

    /// Print changes of keys as they happen
    ///
    /// Until interrupted; goes on by itself when the connection breaks. Piped it is a line for each change: revision, operation,
    /// key and value, with tabs between them.
    #[command(after_help = "\
Examples:
  kvcli watch
  kvcli watch order/
  kvcli watch order/ --from 41 -o ndjson")]
    Watch(Watch),

    /// Write all keys of a database with their values into a file, as of one revision
    ///
    /// Or those that begin with PREFIX. Content types and expiries come along. Sorted by key, so that the same data give the same
    /// file and `diff` tells two apart. A backup of every database takes --db all.
    #[command(after_help = "\
Examples:
  kvcli export --db all -f backup.ndjson
  kvcli export user: | gzip > users.ndjson.gz
  kvcli export app/ --format env --strip-prefix -f .env
  kvcli export --format cbor -f backup.cbor")]
    Export(Export),

    /// Set the keys of a file that `export` has written, of a table, or of another store
    ///
    /// In many changes of up to 1,000 keys, each of them whole. Keys that are not in the file stay. An export that was cut off
    /// is refused. After a failure the same import can simply be run again, or go on with --skip. CSV, lines of JSON and what
    /// `get` prints are read as by `set --from`, however long the file is.
    ///
    /// Each key goes to the database that the file names. With --db N all keys go to database N; the file must then be of one
    /// database.
    ///
    /// Also reads Redis and Valkey snapshots (RDB), the JSON of Consul and etcd, and wrangler's bulk files. Keys of other
    /// types, such as lists, are skipped and counted, and the exit code is 8. A file that is known to be partial is rejected
    /// unless you pass --allow-partial.
    #[command(after_help = "\
Examples:
  kvcli import backup.ndjson
  gunzip < users.ndjson.gz | kvcli import -
  kvcli import people.csv
  kvcli import /var/lib/redis/dump.rdb
  consul kv export | kvcli import -
  kvcli import backup.ndjson --mode insert     what is there stays as it is
  kvcli delete --all && kvcli import backup.ndjson    of one database")]
    Import(Import),

    /// Print the server's counters and sizes
    #[command(
        visible_alias = "metrics",
        after_help = "\
Examples:
  kvcli stats
  kvcli stats | grep '^ops'
  kvcli stats --json | jq .keys
  kvcli stats --watch                        each second, with rates
  kvcli stats --watch=10s >> load.tsv"
    )]
    Stats(Stats),

    /// Ask the server whether it is ready, and tell how long the answer took
    #[command(after_help = "\
Examples:
  kvcli ping
  until kvcli ping -q; do sleep 1; done")]
    Ping,

    /// Keep the address and the token of a server, so that later commands use them
    ///
    /// Asks for the token's secret, which `kvd token create NAME` has printed on the server, or reads it from a pipe. It is kept
    /// in a file of its own that nobody else can read, beside ~/.config/kvd/cli.toml.
    #[command(after_help = "\
Examples:
  kvcli login https://db1.example:7480 --cacert ca.pem
  kvcli login https://db2.example:7480 --profile db2      for `kvcli --profile db2 get KEY`
  ssh db1 kvd token create me --admin | kvcli login https://db1.example:7480 --cacert ca.pem")]
    Login(Login),

    /// Show the cluster's members, how many of them can fail, and any alarms
    ///
    /// With partitions, also shows how much each node holds, and the progress of replica moves.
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

    /// Have a member of the cluster lead, or take one out
    #[command(after_help = "\
Examples:
  kvcli member lead 4
  kvcli member remove 4     the others don't count it any more, and its server ends

`kvcli status` lists the members with their numbers.")]
    Member {
        /// What becomes of it
        change: MemberChange,
        /// Its number, or the address by which the other members reach it
        member: String,
    },

    /// Tell who the server takes you for, and with which rights
    #[command(after_help = "\
Examples:
  kvcli whoami")]
    Whoami,

    /// Have the server put all its data into a snapshot, which shortens its next start
    ///
    /// Returns when it is made. The server makes snapshots by itself as well; `kvcli stats` tells the newest one's revision.
    #[command(after_help = "\
Examples:
  kvcli snapshot
  kvcli stats | grep snapshot")]
    Snapshot,

    /// Print a script by which a shell completes what is typed behind `kvcli`
    #[command(after_help = "\
Examples:
  source <(kvcli completions bash)           in ~/.bashrc
  source <(kvcli completions zsh)            in ~/.zshrc, after compinit
  kvcli completions fish > ~/.config/fish/completions/kvcli.fish")]
    Completions {
        /// The shell it is for
        shell: clap_complete::Shell,
    },

    /// Write manual pages, one for each command
    #[command(after_help = "\
Examples:
  kvcli man ~/.local/share/man/man1
  man kvcli-set")]
    Man {
        /// Where to; made if it isn't there
        directory: PathBuf,
    },

    /// Print the server's version, limits and features
    #[command(after_help = "\
Examples:
  kvcli info
  kvcli info | grep '^limits'")]
    Info,
}
