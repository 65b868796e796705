//! Declares what each command does with each global option. `run::options` reports the options that have no effect, and `run`
//! refuses a transaction for the commands that do not support one.

use super::{BackupCommand, ClientsAction, Command, ConfigAction, ExportFormat, Format, MirrorCommand, Tx};

/// A command's use of a setting. A setting comes from a flag, or is inherited from a variable, a profile or the shell.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Use {
    /// The command applies the setting. A dry run accepts the settings of the real command.
    Used,
    /// The command fails after its own checks if the flag is given. An inherited setting fails too, unless it is meant for other
    /// commands.
    Refused,
    /// The command fails as soon as it connects in a transaction. The text names the operation in the error.
    NoTx(&'static str),
    /// The setting has no meaning for the command. A flag is reported, and an inherited setting is meant for other commands.
    Unused,
    /// The command acts outside the database or the transaction, so an inherited setting is reported like a flag.
    Escaped,
    /// The command applies or refuses the flag, but ignores an inherited setting, which is reported.
    FlagOnly,
}

/// A command's use of the global options. Every command applies `--quiet` and `--yes`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Usage {
    pub(crate) url: Use,
    pub(crate) profile: Use,
    pub(crate) db: Use,
    pub(crate) tx: Use,
    pub(crate) read: Use,
    /// The use of `--output` and `--json`.
    pub(crate) format: Use,
    /// Whether the command can change data.
    pub(crate) changes_data: bool,
}

impl Command {
    /// Returns the command's use of the global options, if its output has the given format.
    pub(crate) fn usage(&self, format: Format) -> Usage {
        use Use::{Escaped, FlagOnly, NoTx, Refused, Unused, Used};

        let used_if = |is_used| if is_used { Used } else { Unused };
        let no_tx_if = |is_refused, operation| if is_refused { NoTx(operation) } else { Used };
        let no_tx_at = |rev: Option<u64>| no_tx_if(rev.is_some(), "reading an old version");

        // The columns are --url and --profile, --db, --tx, --read, and the output format.
        let ([server, db, tx, read, format], changes_data) = match self {
            Command::Get(get) => ([Used, Used, no_tx_at(get.rev), Used, Used], false),
            Command::Members(members) => ([Used, Used, no_tx_at(members.rev), Used, Used], false),
            Command::Exists(_) | Command::Head(_) | Command::Ttl(_) | Command::Shell => ([Used; 5], false),
            Command::List(list) => ([Used, Used, Used, Used, used_if(!list.null)], false),
            Command::History(_) => ([Used, Used, NoTx("listing versions"), Used, Used], false),
            Command::Diff(_) => ([Used, Used, Refused, Used, Used], false),

            Command::Set(set) => ([Used, Used, Used, Unused, Used], !set.dry_run),
            Command::Delete(delete) => {
                let tx = no_tx_if(delete.all || delete.prefix.is_some(), "deleting by prefix");
                ([Used, Used, tx, used_if(delete.dry_run), Used], !delete.dry_run)
            }
            Command::Expire(super::Expire { many, .. }) | Command::Persist(super::Persist { many, .. }) => {
                let has_prefix = many.prefix.is_some();
                (
                    [Used, Used, no_tx_if(has_prefix, "--prefix"), used_if(has_prefix || many.dry_run), Used],
                    !many.dry_run,
                )
            }
            Command::Copy(copy) if copy.prefix => ([Used, Used, NoTx("--prefix"), Used, Used], !copy.dry_run),
            Command::Copy(_) | Command::Rename(_) | Command::Incr(_) | Command::Append(_) => {
                ([Used, Used, Used, Unused, Used], true)
            }
            Command::Add(_) | Command::Remove(_) => ([Used, Used, Used, Unused, Used], true),
            Command::Pop(pop) => {
                ([Used, Used, no_tx_if(pop.wait.is_some(), "waiting for an element"), Unused, Used], true)
            }
            // A commit could fail after the temporary file with the user's text has been deleted.
            Command::Edit(_) => ([Used, Used, NoTx("`edit`"), Used, Used], true),
            Command::Redis(redis) if redis.words[0].eq_ignore_ascii_case("flushall") => {
                ([Used, Escaped, NoTx("a Redis command"), Unused, Used], true)
            }
            Command::Redis(_) => ([Used, Used, NoTx("a Redis command"), Unused, Used], true),
            Command::Rollback(_) => ([Used, Used, NoTx("a rollback"), Unused, Used], true),
            Command::Txn(_) => ([Used, Used, NoTx("a script"), Unused, Used], true),

            // A loop that repeats a transaction still has the previous one in KVD_TX.
            Command::Tx { command: Tx::Begin { .. } } => ([Used, Used, Unused, Unused, Used], false),
            Command::Tx { command: Tx::Commit } => ([Used, Unused, Used, Unused, Used], true),
            Command::Tx { command: Tx::Rollback } => ([Used, Unused, Used, Unused, Unused], false),

            Command::Watch(watch) => {
                ([Used, Used, NoTx("a watch"), Unused, used_if(watch.prefix_and_command().1.is_empty())], false)
            }
            Command::Lock(_) => ([Used, Used, NoTx("a lock"), Unused, Unused], true),
            // All databases share the channels.
            Command::Subscribe(_) => ([Used, Unused, NoTx("a subscription"), Unused, Used], false),
            Command::Publish(_) => ([Used, Unused, NoTx("a Redis command"), Unused, Used], true),

            Command::Export(export) => {
                let is_env = format == Format::Env && export.format != ExportFormat::Resp;
                ([Used, Used, Refused, Used, used_if(is_env || export.format == ExportFormat::Ndjson)], false)
            }
            Command::Import(import) => ([Used, Used, Refused, Unused, Used], !import.dry_run),
            Command::Backup(backup) => match &backup.command {
                BackupCommand::Create { .. } => ([Used, FlagOnly, NoTx("a backup or restore"), Used, Used], false),
                BackupCommand::List { .. } | BackupCommand::Verify { .. } => {
                    ([Unused, Refused, Unused, Unused, Used], false)
                }
                BackupCommand::Prune(prune) => ([Unused, Refused, Unused, Unused, Used], !prune.dry_run),
                BackupCommand::Restore(restore) => {
                    let db = if restore.prefix.is_some() { Used } else { FlagOnly };
                    ([Used, db, NoTx("a backup or restore"), Unused, Used], true)
                }
            },
            Command::Mirror(mirror) => match &mirror.command {
                MirrorCommand::Check { .. } | MirrorCommand::Status { .. } => {
                    ([Refused, Refused, Unused, Refused, Used], false)
                }
                MirrorCommand::Verify { repair: false, .. } => ([Refused, FlagOnly, Unused, Refused, Used], false),
                MirrorCommand::Verify { repair: true, .. } => ([Refused, FlagOnly, Escaped, Refused, Used], true),
                MirrorCommand::Run { .. } | MirrorCommand::Cutover(_) => {
                    ([Refused, FlagOnly, Escaped, Refused, Unused], true)
                }
            },

            Command::Top(top) if top.largest || top.prefixes => ([Used; 5], false),
            Command::Slow(slow) if slow.reset => ([Used, Escaped, Escaped, Unused, Unused], true),
            Command::Top(_) | Command::Slow(_) | Command::Stats(_) | Command::Status { .. } => {
                ([Used, Unused, Unused, Unused, Used], false)
            }
            Command::Ping | Command::Info | Command::Whoami | Command::Access { change: None } => {
                ([Used, Unused, Unused, Unused, Used], false)
            }
            Command::Access { change: Some(_) } => ([Used, Escaped, Escaped, Unused, Used], true),
            Command::Clients(clients) => match clients.action {
                Some(ClientsAction::List) | None => ([Used, Unused, Unused, Unused, Used], false),
                Some(ClientsAction::Close { .. }) => ([Used, Unused, Escaped, Unused, Unused], true),
            },
            Command::Config(config) => match config.action {
                ConfigAction::Get { .. } => ([Used, Unused, Refused, Unused, Used], false),
                ConfigAction::Set { .. } => ([Used, Unused, Refused, Unused, Unused], true),
            },
            Command::Member { .. } => ([Used, Unused, Escaped, Unused, Unused], true),
            Command::Snapshot => ([Used, Unused, Unused, Unused, Unused], false),
            Command::Login(_) => ([Unused, FlagOnly, Unused, Unused, Unused], false),
            Command::Completions { .. } | Command::Man { .. } => ([Unused; 5], false),
        };

        // `login` has its own argument for the URL, and saves it in the profile.
        let profile = if matches!(self, Command::Login(_)) { Used } else { server };
        Usage { url: server, profile, db, tx, read, format, changes_data }
    }
}
