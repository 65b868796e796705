//! What every command takes: where the server is, and how results look. Knows no command.

use clap::{Args, ValueEnum};
use kvd_client::Reads;
use kvd_wire::rest::database::Selection;

/// What every command takes.
#[derive(Clone, Debug, Args)]
pub(crate) struct Global {
    /// Where the server is: http://HOST:PORT, HOST:PORT or unix:///PATH; members of a cluster with commas between
    /// [default: $KVD_URL, else the `listen` of kvd.toml, else http://127.0.0.1:7480]
    #[arg(long, global = true, value_name = "URL", help_heading = "Everywhere")]
    pub(crate) url: Option<String>,

    /// The server that ~/.config/kvd/cli.toml has under this name, as [profile.NAME] with a url [default: $KVD_PROFILE]
    #[arg(long, global = true, value_name = "NAME", conflicts_with = "url", help_heading = "Everywhere")]
    pub(crate) profile: Option<String>,

    /// The database, 0 to 15; `all` for export and import [default: $KVD_DB, else the `db` of the profile, else 0]
    #[arg(long, global = true, value_name = "N", help_heading = "Everywhere")]
    pub(crate) db: Option<Selection>,

    /// Run inside this interactive transaction [default: $KVD_TX]: see `kvcli tx --help`
    #[arg(long, global = true, value_name = "ID", help_heading = "Everywhere")]
    pub(crate) tx: Option<String>,

    /// How new what is read from a cluster must be: linearizable, lease, local, or a revision that it is not older than
    #[arg(long, global = true, value_name = "HOW", help_heading = "Everywhere")]
    pub(crate) read: Option<Reads>,

    /// How results are written to standard output
    #[arg(
        short,
        long,
        global = true,
        value_name = "FORMAT",
        value_enum,
        default_value = "auto",
        help_heading = "Everywhere"
    )]
    pub(crate) output: Format,

    /// Short for -o json: what the REST interface answers
    #[arg(long, global = true, conflicts_with = "output", help_heading = "Everywhere")]
    pub(crate) json: bool,

    /// Say nothing on standard error but errors
    #[arg(short, long, global = true, help_heading = "Everywhere")]
    pub(crate) quiet: bool,
}

impl Global {
    /// These flags of a line in a shell, with those that the shell was started with where the line says nothing.
    pub(crate) fn or(self, shell: &Global) -> Global {
        let says_form = self.json || self.output != Format::Auto;
        Global {
            url: self.url,
            profile: self.profile,
            db: self.db.or(shell.db),
            tx: self.tx,
            read: self.read.or(shell.read),
            output: if says_form { self.output } else { shell.output },
            json: if says_form { self.json } else { shell.json },
            quiet: self.quiet || shell.quiet,
        }
    }
}

/// The forms of a result.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Format {
    /// Made for people on a terminal, for programs in a pipe
    Auto,
    /// The bytes and nothing else
    Raw,
    /// Columns
    Table,
    /// One line each, fields between tabs, escapes \t \n \r \\ \xHH
    Tsv,
    /// One JSON document
    Json,
    /// One JSON document a line, one line an item
    Ndjson,
    /// NAME=VALUE lines for a .env file or a shell; only for get, export and set --dry-run
    Env,
}
