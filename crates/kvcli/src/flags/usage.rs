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
    /// The setting has no meaning for the command. A flag causes a warning, and an inherited setting is meant for other commands.
    Unused,
    /// The command acts outside the database or the transaction, so a flag or an inherited setting causes a doubt.
    Escaped,
    /// The command applies or refuses the flag, but ignores an inherited setting, which causes a doubt.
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
}

impl Command {
    /// Returns the command's use of the global options, if its output has the given format.
    pub(crate) fn usage(&self, format: Format) -> Usage {
        use Use::{Escaped, FlagOnly, NoTx, Refused, Unused, Used};

        let used_if = |is_used| if is_used { Used } else { Unused };
        let no_tx_if = |is_refused, operation| if is_refused { NoTx(operation) } else { Used };
        let no_tx_at = |rev: Option<u64>| no_tx_if(rev.is_some(), "reading an old version");

        // The columns are --url and --profile, --db, --tx, --read, and the output format.
        let [server, db, tx, read, format] = match self {
            Command::Get(get) => [Used, Used, no_tx_at(get.rev), Used, Used],
            Command::Members(members) => [Used, Used, no_tx_at(members.rev), Used, Used],
            Command::Exists(_) | Command::Head(_) | Command::Ttl(_) | Command::Shell => [Used; 5],
            Command::List(list) => [Used, Used, Used, Used, used_if(!list.null)],
            Command::History(_) => [Used, Used, NoTx("listing versions"), Used, Used],
            Command::Diff(_) => [Used, Used, NoTx("a comparison"), Used, Used],

            Command::Delete(delete) => {
                let tx = no_tx_if(delete.all || delete.prefix.is_some(), "deleting by prefix");
                [Used, Used, tx, used_if(delete.dry_run), Used]
            }
            Command::Expire(super::Expire { many, .. }) | Command::Persist(super::Persist { many, .. }) => {
                let has_many = many.has_many();
                [Used, Used, no_tx_if(has_many, "--prefix"), used_if(has_many || many.dry_run), Used]
            }
            Command::Copy(copy) if copy.has_many() => [Used, Used, NoTx("--prefix"), Used, Used],
            Command::Copy(_) | Command::Rename(_) | Command::Incr(_) | Command::Append(_) => {
                [Used, Used, Used, Unused, Used]
            }
            Command::Set(_) | Command::Add(_) | Command::Remove(_) => [Used, Used, Used, Unused, Used],
            Command::Pop(pop) => [Used, Used, no_tx_if(pop.wait.is_some(), "waiting for an element"), Unused, Used],
            // A commit could fail after the temporary file with the user's text has been deleted.
            Command::Edit(_) => [Used, Used, NoTx("`edit`"), Used, Used],
            Command::Redis(redis) if redis.words[0].eq_ignore_ascii_case("flushall") => {
                [Used, Escaped, NoTx("a Redis command"), Unused, Used]
            }
            Command::Redis(_) => [Used, Used, NoTx("a Redis command"), Unused, Used],
            Command::Rollback(_) => [Used, Used, NoTx("a rollback"), Unused, Used],
            Command::Txn(_) => [Used, Used, NoTx("a script"), Unused, Used],

            // A loop that repeats a transaction still has the previous one in KVD_TX.
            Command::Tx { command: Tx::Begin { .. } } => [Used, Used, Unused, Unused, Used],
            Command::Tx { command: Tx::Commit } => [Used, Unused, Used, Unused, Used],
            Command::Tx { command: Tx::Rollback } => [Used, Unused, Used, Unused, Unused],

            Command::Watch(watch) => {
                [Used, Used, NoTx("a watch"), Unused, used_if(watch.prefix_and_command().1.is_empty())]
            }
            Command::Lock(_) => [Used, Used, NoTx("a lock"), Unused, Unused],
            // All databases share the channels.
            Command::Subscribe(_) => [Used, Unused, NoTx("a subscription"), Unused, Used],
            Command::Publish(_) => [Used, Unused, NoTx("a Redis command"), Unused, Used],

            Command::Export(export) => {
                let is_env = format == Format::Env && export.format != ExportFormat::Resp;
                [Used, Used, NoTx("an export"), Used, used_if(is_env || export.format == ExportFormat::Ndjson)]
            }
            Command::Import(_) => [Used, Used, NoTx("an import"), Unused, Used],
            Command::Backup(backup) => match &backup.command {
                BackupCommand::Create { .. } => [Used, Refused, NoTx("a backup or restore"), Used, Used],
                BackupCommand::List { .. } | BackupCommand::Verify { .. } | BackupCommand::Prune(_) => {
                    [Unused, Refused, Unused, Unused, Used]
                }
                BackupCommand::Restore(restore) => {
                    let db = if restore.prefix.is_some() { Used } else { FlagOnly };
                    [Used, db, NoTx("a backup or restore"), Unused, Used]
                }
            },
            Command::Mirror(mirror) => match &mirror.command {
                MirrorCommand::Check { .. }
                | MirrorCommand::Status { .. }
                | MirrorCommand::Verify { repair: false, .. } => [Refused, Refused, Unused, Refused, Used],
                MirrorCommand::Verify { repair: true, .. } => [Refused, FlagOnly, Escaped, Refused, Used],
                MirrorCommand::Run { .. } | MirrorCommand::Cutover(_) => [Refused, FlagOnly, Escaped, Refused, Unused],
            },

            Command::Top(top) if top.largest || top.prefixes => [Used; 5],
            Command::Slow(slow) if slow.reset => [Used, Escaped, Escaped, Unused, Unused],
            Command::Top(_) | Command::Slow(_) | Command::Stats(_) | Command::Status { .. } => {
                [Used, Unused, Unused, Unused, Used]
            }
            Command::Ping | Command::Info | Command::Whoami | Command::Access { change: None } => {
                [Used, Unused, Unused, Unused, Used]
            }
            Command::Access { change: Some(_) } => [Used, Escaped, Escaped, Unused, Used],
            Command::Clients(clients) => match clients.action {
                Some(ClientsAction::List) | None => [Used, Unused, Unused, Unused, Used],
                Some(ClientsAction::Close { .. }) => [Used, Unused, Escaped, Unused, Unused],
            },
            Command::Config(config) => match config.action {
                ConfigAction::Get { .. } => [Used, Unused, NoTx("`config`"), Unused, Used],
                ConfigAction::Set { .. } => [Used, Unused, NoTx("`config`"), Unused, Unused],
            },
            Command::Member { .. } => [Used, Unused, Escaped, Unused, Unused],
            Command::Snapshot => [Used, Unused, Unused, Unused, Unused],
            Command::Login(_) => [Unused, Used, Unused, Unused, Unused],
            Command::Completions { .. } | Command::Man { .. } => [Unused; 5],
        };

        // `login` has its own argument for the URL, and saves it in the profile.
        let profile = if matches!(self, Command::Login(_)) { Used } else { server };
        Usage { url: server, profile, db, tx, read, format }
    }
}
