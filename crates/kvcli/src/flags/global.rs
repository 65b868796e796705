//! The options that every command accepts.

use std::path::PathBuf;

use clap::{Args, ValueEnum};
use kvd_client::Reads;
use kvd_rest::database::Selection;

#[derive(Clone, Debug, Args)]
pub(crate) struct Global {
    /// The server: http://HOST:PORT[/PATH], https://HOST[/PATH] with an optional port, HOST:PORT or unix:///PATH;
    /// separate cluster members with commas [default: $KVD_URL, then `listen` in kvd.toml, then the URL saved by `kvcli
    /// login`, then http://127.0.0.1:7480]
    #[arg(long, global = true, value_name = "URL", help_heading = "Global options")]
    pub(crate) url: Option<String>,

    /// Use the settings of [profile.NAME] in ~/.config/kvd/cli.toml [default: $KVD_PROFILE]
    #[arg(long, global = true, value_name = "NAME", conflicts_with = "url", help_heading = "Global options")]
    pub(crate) profile: Option<String>,

    /// The CA certificate that verifies the server, such as ca.pem from `kvd cert new`; `kvcli login` saves it [default:
    /// `cacert` in the profile, then the system's trusted CAs]
    #[arg(long, global = true, value_name = "FILE", help_heading = "Global options")]
    pub(crate) cacert: Option<PathBuf>,

    /// The database, 0 to 15, or `all` for export, import, top and restoring a prefix [default: $KVD_DB, then `db`
    /// in the profile, then 0]
    #[arg(long, global = true, value_name = "N", help_heading = "Global options")]
    pub(crate) db: Option<Selection>,

    /// Run inside this interactive transaction [default: $KVD_TX]: see `kvcli tx --help`
    #[arg(long, global = true, value_name = "ID", help_heading = "Global options")]
    pub(crate) tx: Option<String>,

    /// The read consistency in a cluster: linearizable, lease, local, or a minimum revision
    #[arg(long, global = true, value_name = "MODE", help_heading = "Global options")]
    pub(crate) read: Option<Reads>,

    /// Take each key or prefix as one whole argument in this format, so that any printed key can be passed on
    ///
    /// Commas do not separate keys, and the values of --after and --prefix may start with a dash. The format also
    /// applies to -k, --keys-from and the lines of txn and shell, but not to KEY=VALUE.
    #[arg(long, global = true, value_name = "FORMAT", value_enum, help_heading = "Global options")]
    pub(crate) key_format: Option<KeyFormat>,

    /// Decode \\ \n \r \t and \xHH in keys, prefixes and values
    ///
    /// Without this option, an argument with a backslash is rejected, except for \, and \= in keys and pairs. The values of
    /// -k, -f and --value are always literal. The option also applies to the lines of txn and shell.
    #[arg(long, global = true, help_heading = "Global options")]
    pub(crate) escapes: bool,

    /// The output format
    #[arg(
        short,
        long,
        global = true,
        value_name = "FORMAT",
        value_enum,
        default_value = "auto",
        help_heading = "Global options"
    )]
    pub(crate) output: Format,

    /// Print the JSON of the REST API; short for -o json
    #[arg(long, global = true, conflicts_with = "output", help_heading = "Global options")]
    pub(crate) json: bool,

    /// Print only errors on standard error
    #[arg(short, long, global = true, help_heading = "Global options")]
    pub(crate) quiet: bool,

    /// Delete keys or revoke tokens without asking, and accept ambiguous input
    #[arg(short, long, global = true, help_heading = "Global options")]
    pub(crate) yes: bool,
}

impl Global {
    /// Uses the shell's startup options as the defaults for options that a line does not set. This applies to the
    /// database, the read consistency, the formats of keys and output, `--escapes`, `--quiet` and `--yes`.
    pub(crate) fn or(self, shell: &Global) -> Global {
        let has_format = self.json || self.output != Format::Auto;
        Global {
            url: self.url,
            profile: self.profile,
            cacert: self.cacert,
            db: self.db.or(shell.db),
            tx: self.tx,
            read: self.read.or(shell.read),
            key_format: self.key_format.or(shell.key_format),
            escapes: self.escapes || shell.escapes,
            output: if has_format { self.output } else { shell.output },
            json: if has_format { self.json } else { shell.json },
            quiet: self.quiet || shell.quiet,
            yes: self.yes || shell.yes,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Format {
    /// Human-readable on a terminal, machine-readable in a pipe
    Auto,
    /// Unmodified bytes
    Raw,
    /// Aligned columns
    Table,
    /// One line per item, with tab-separated fields; escapes: \t \n \r \\ \xHH
    Tsv,
    /// One JSON document
    Json,
    /// One line of JSON per item
    Ndjson,
    /// NAME=VALUE lines for a .env file or a shell; only for get, export and set --dry-run
    Env,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum KeyFormat {
    /// Unmodified bytes, as in `key` of JSON output and in `list -0`
    Literal,
    /// As in plain output; escapes: \t \n \r \\ \xHH
    Escaped,
    /// Base64, as in `key_b64` of JSON output
    Base64,
}
