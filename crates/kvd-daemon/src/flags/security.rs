//! The subcommands and flags of `kvd token` and `kvd cert`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use kvd_types::Database;

use super::SelectorArgs;
use crate::duration;

#[derive(Subcommand)]
pub(crate) enum TokenCommand {
    /// Create a token and print its secret, which is shown only once
    ///
    /// A token without permissions can still read the server's metrics, which is enough for Prometheus. A running
    /// server accepts the token as soon as the command returns. To rotate a secret, create a second token, then revoke
    /// the first.
    #[command(after_help = "\
Examples:
  kvd token create ops --admin
  kvd token create worker --read=config/ --write=jobs/ --ttl 90d
  kvd token create reader --read          every key
  kvd token create cache --write --db 1,2
  kvd token create app --write --no-clear
  kvd token create prometheus > /etc/prometheus/kvd.token")]
    Create {
        #[command(flatten)]
        new: NewToken,
        #[command(flatten)]
        which: SelectorArgs,
    },
    /// Import the passwords and ACL users of Redis or Valkey as tokens
    ///
    /// Each user becomes a token with the same name, password, key prefixes and channels. The default user becomes the
    /// token redis-default. If any user has no equivalent token, nothing is imported. Tokens that already exist are left
    /// unchanged, so the command can be repeated.
    #[command(after_help = "\
Examples:
  kvd token import --redis /etc/redis/redis.conf
  redis-cli ACL LIST | kvd token import --redis -
  kvd token import --redis users.acl --widen worker")]
    Import {
        /// Read the users from redis.conf, an ACL file or the output of ACL LIST
        #[arg(long, value_name = "FILE|-")]
        redis: PathBuf,
        /// Accept the nearest token for this user, although it permits more than the user's rules. Repeatable
        #[arg(long, value_name = "USER")]
        widen: Vec<String>,
        #[command(flatten)]
        which: SelectorArgs,
    },
    /// List the tokens and their permissions
    #[command(after_help = "\
Examples:
  kvd token list")]
    List(SelectorArgs),
    /// Export the tokens in the format of tokens.toml, for a backup
    ///
    /// In a cluster, a member's own tokens.toml does not include changes that were made on other members. This command
    /// exports the cluster's current tokens, and fails if the member cannot reach a quorum. The output contains hashes,
    /// not secrets.
    #[command(after_help = "\
Examples:
  kvd token export -f backup/tokens.toml
  kvd token export -f /etc/kvd/tokens.toml      update this member's file")]
    Export {
        /// Replace this file atomically [default: write to standard output]
        #[arg(short, long)]
        file: Option<PathBuf>,
        #[command(flatten)]
        which: SelectorArgs,
    },
    /// Revoke a token
    ///
    /// When the command returns, a running server rejects the token and closes its watches and exports.
    #[command(after_help = "\
Examples:
  kvd token revoke worker")]
    Revoke {
        /// The name of the token
        name: String,
        #[command(flatten)]
        which: SelectorArgs,
    },
}

#[derive(Subcommand)]
pub(crate) enum CertCommand {
    /// Create the server's certificate and key in DIR, and a certificate authority if there is none
    ///
    /// To renew the certificate, run this command again with the same DIR. The host names are kept unless you pass
    /// --host. The certificate is also valid for localhost. Clients need DIR/ca.pem. Keep DIR/ca.key on this machine.
    #[command(after_help = "\
Examples:
  kvd cert new /etc/kvd/tls --host db1.example --host 10.0.0.5
  kvd cert new /etc/kvd/tls && kvd reload      renew it")]
    New {
        /// The directory for the certificates; created if it does not exist
        dir: PathBuf,
        /// A host name or IP address that clients use to reach the server. Repeatable
        #[arg(long, value_name = "NAME")]
        host: Vec<String>,
    },
    /// Create a client certificate that authenticates as the token NAME without a secret
    #[command(after_help = "\
Examples:
  kvd cert client /etc/kvd/tls worker
  curl --cacert ca.pem --cert worker.pem --key worker.key https://db1.example:7481/v1/whoami")]
    Client {
        /// The directory in which `kvd cert new` created the certificate authority
        dir: PathBuf,
        /// The name of the client's token
        name: String,
    },
}

/// The value of `--read` or `--write` without a prefix. No argument can contain a NUL byte.
const ALL_KEYS: &str = "\0";

/// Parses the prefix of a permission. An empty argument often comes from an unset variable, so it must not grant all keys.
fn prefix(text: &str) -> Result<String, &'static str> {
    match text {
        "" => Err("expected a prefix, found an empty argument; to allow all keys, write the option without ="),
        ALL_KEYS => Ok(String::new()),
        _ => Ok(text.to_owned()),
    }
}

/// The arguments of `kvd token create`.
#[derive(Args)]
pub(crate) struct NewToken {
    /// The name of the token, which identifies the client in the log
    pub(crate) name: String,
    /// Allow reading keys that begin with PREFIX, or all keys if PREFIX is omitted. Repeatable
    #[arg(long, value_name = "PREFIX", value_parser = prefix)]
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = ALL_KEYS)]
    pub(crate) read: Vec<String>,
    /// Allow reading and writing keys that begin with PREFIX, or all keys if PREFIX is omitted. Repeatable
    #[arg(long, value_name = "PREFIX", value_parser = prefix)]
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = ALL_KEYS)]
    pub(crate) write: Vec<String>,

    /// Restrict --read and --write to these databases, such as 1,2 [default: all]
    #[arg(long, value_name = "N", value_delimiter = ',', conflicts_with = "admin")]
    pub(crate) db: Vec<Database>,
    /// Forbid clearing or swapping databases and deleting by prefix, so that the token deletes only keys that it names
    #[arg(long, requires = "write", conflicts_with = "admin")]
    pub(crate) no_clear: bool,
    /// Allow publishing only to the channels that match this glob pattern. Repeatable [default: the prefixes of --write]
    #[arg(long, value_name = "PATTERN", conflicts_with = "admin")]
    pub(crate) publish: Vec<String>,
    /// Allow subscribing only to the channels that match this glob pattern. Repeatable [default: the readable prefixes]
    #[arg(long, value_name = "PATTERN", conflicts_with = "admin")]
    pub(crate) subscribe: Vec<String>,
    /// Allow everything, including clearing the store, reading settings and stopping the server
    #[arg(long)]
    pub(crate) admin: bool,
    /// Expire the token after this time, such as 90d
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    pub(crate) ttl: Option<Duration>,
    /// Reuse a secret that kvd generated for another server, read from a file or standard input
    #[arg(long, value_name = "FILE|-")]
    pub(crate) secret_from: Option<PathBuf>,
}

impl TokenCommand {
    /// Returns the flags that select the server.
    pub(crate) fn which(&self) -> &SelectorArgs {
        match self {
            TokenCommand::Create { which, .. }
            | TokenCommand::Import { which, .. }
            | TokenCommand::List(which)
            | TokenCommand::Export { which, .. }
            | TokenCommand::Revoke { which, .. } => which,
        }
    }
}
