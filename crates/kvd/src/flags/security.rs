//! What can be typed behind `kvd token` and `kvd cert`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use kvd_types::Database;

use super::{WhichArgs, duration};

#[derive(Subcommand)]
pub(crate) enum TokenCommand {
    /// Make a token and print its secret, this once
    ///
    /// Without a right it may ask for the server's figures, as Prometheus does. A running server knows the token when the command
    /// returns. For another secret of the same client make a second token, then revoke the first.
    #[command(after_help = "\
Examples:
  kvd token create ops --admin
  kvd token create worker --read=config/ --write=jobs/ --ttl 90d
  kvd token create reader --read          every key
  kvd token create cache --write --db 1,2
  kvd token create prometheus > /etc/prometheus/kvd.token")]
    Create {
        #[command(flatten)]
        new: NewToken,
        #[command(flatten)]
        which: WhichArgs,
    },
    /// Show the tokens and what they may do
    #[command(after_help = "\
Examples:
  kvd token list")]
    List(WhichArgs),
    /// Export the tokens in the format of tokens.toml, for a backup
    ///
    /// In a cluster, a member's own tokens.toml misses the changes that were made on other members. This command exports the
    /// cluster's current tokens, and fails if the member cannot reach a quorum. The output has hashes, not secrets.
    #[command(after_help = "\
Examples:
  kvd token export -f backup/tokens.toml
  kvd token export -f /etc/kvd/tokens.toml      update this member's file")]
    Export {
        /// Replace this file atomically [default: write to standard output]
        #[arg(short, long)]
        file: Option<PathBuf>,
        #[command(flatten)]
        which: WhichArgs,
    },
    /// End a token
    ///
    /// When the command returns, a running server refuses it, and ends its watches and exports.
    #[command(after_help = "\
Examples:
  kvd token revoke worker")]
    Revoke {
        /// Its name
        name: String,
        #[command(flatten)]
        which: WhichArgs,
    },
}

#[derive(Subcommand)]
pub(crate) enum CertCommand {
    /// Make the server's certificate and key in DIR, and the authority that signs them if there is none yet
    ///
    /// Once more with the same DIR it renews the certificate, for the same hosts unless others are given. It holds for this
    /// machine as localhost, too. DIR/ca.pem is what clients need; DIR/ca.key is needed here alone.
    #[command(after_help = "\
Examples:
  kvd cert new /etc/kvd/tls --host db1.example --host 10.0.0.5
  kvd cert new /etc/kvd/tls && kvd reload      renew it")]
    New {
        /// Where the files are; made if it isn't there
        dir: PathBuf,
        /// A name or an IP address by which clients call the server. Repeatable
        #[arg(long, value_name = "NAME")]
        host: Vec<String>,
    },
    /// Make a certificate by which a client is known without a secret: as the token NAME
    #[command(after_help = "\
Examples:
  kvd cert client /etc/kvd/tls worker
  curl --cacert ca.pem --cert worker.pem --key worker.key https://db1.example:7480/v1/whoami")]
    Client {
        /// Where `kvd cert new` has made the authority
        dir: PathBuf,
        /// The name of the client's token
        name: String,
    },
}

/// A token that is to be made.
#[derive(Args)]
pub(crate) struct NewToken {
    /// What the client is called, in the log too
    pub(crate) name: String,
    /// It may read keys that begin with PREFIX, or every key. Repeatable
    #[arg(long, value_name = "PREFIX", num_args = 0..=1, require_equals = true, default_missing_value = "")]
    pub(crate) read: Vec<String>,
    /// It may read and write keys that begin with PREFIX, or every key. Repeatable
    #[arg(long, value_name = "PREFIX", num_args = 0..=1, require_equals = true, default_missing_value = "")]
    pub(crate) write: Vec<String>,

    /// --read and --write apply only in these databases, such as 1,2 [default: in all]
    #[arg(long, value_name = "N", value_delimiter = ',', conflicts_with = "admin")]
    pub(crate) db: Vec<Database>,
    /// It may do everything: also clear the store, read settings, and end the server
    #[arg(long)]
    pub(crate) admin: bool,
    /// It ends by itself after this time, such as 90d
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    pub(crate) ttl: Option<Duration>,
    /// Take a secret that kvd has made for another server, from a file or standard input
    #[arg(long, value_name = "FILE|-")]
    pub(crate) secret_from: Option<PathBuf>,
}

impl TokenCommand {
    /// Whose tokens are meant.
    pub(crate) fn which(&self) -> &WhichArgs {
        match self {
            TokenCommand::Create { which, .. }
            | TokenCommand::List(which)
            | TokenCommand::Export { which, .. }
            | TokenCommand::Revoke { which, .. } => which,
        }
    }
}
