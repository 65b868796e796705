//! Executes commands: sends their requests through the client library and prints the responses.
//!
//! | Module | Commands |
//! |---|---|
//! | `read` | get, exists, head, list |
//! | `write` | set, delete |
//! | `copy` | copy, rename |
//! | `edit` | edit |
//! | `modify` | incr, append, ttl, expire, persist |
//! | `members` | members |
//! | `collections` | add, remove, pop |
//! | `redis` | redis |
//! | `versions` | history, rollback |
//! | `transact` | txn, tx |
//! | `prefixes` | expire, persist and copy with --prefix |
//! | `selection` | --dry-run, and the messages for keys and prefixes that match nothing |
//! | `watch`, `watch_command` | watch |
//! | `lock` | lock |
//! | `job`, `program` | the command that lock or watch runs |
//! | `messages` | subscribe, publish |
//! | `files`, `import` | export, import |
//! | `diff` | diff, with `export_lines` and `digest` |
//! | `clients`, `config` | clients, config |
//! | `resp_export` | export --format resp |
//! | `backup` | backup |
//! | `mirror` | mirror |
//! | `env` | .env output of get, set and export |
//! | `server` | stats, info, whoami, ping, snapshot, member |
//! | `access` | access |
//! | `status` | status, with its text from `nodes` and `health` |
//! | `top` | top |
//! | `sizes` | top --largest, top --prefixes |
//! | `slow` | slow |
//! | `activity` | the choice of a server for top and slow |
//! | `login` | login |
//! | `shell` | shell |
//! | `options` | the checks of options that a command ignores |

mod access;
mod activity;
mod backup;
mod clients;
mod collections;
mod config;
mod copy;
mod diff;
mod digest;
mod edit;
mod env;
mod export_lines;
mod files;
mod health;
mod import;
pub(crate) mod job;
mod libraries;
mod lock;
mod login;
mod members;
mod messages;
mod mirror;
mod modify;
mod nodes;
pub(crate) mod options;
mod prefixes;
mod program;
mod read;
mod redis;
mod resp_export;
mod selection;
mod server;
mod shell;
mod sizes;
mod slow;
mod status;
mod top;
mod transact;
mod upload;
mod versions;
mod watch;
mod watch_command;
mod write;

use std::io::Write as _;
use std::ops::Deref;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;
use std::rc::Rc;

use anyhow::Context as _;
use clap::CommandFactory as _;
use kvd_client::blocking::{self, Client};
use kvd_client::{Key, RevisionLog};
use kvd_files::{expand, write_manual};
use kvd_rest::database::Selection;
use kvd_types::Database;

use self::copy::Source;
use self::edit::Editor;
use crate::address::{self, ResolvedServer};
use crate::credentials;
use crate::endpoint::Endpoint;
use crate::escape::escape_key;
use crate::exit::{Exit, Failure};
use crate::flags::{
    Cli, ClientsAction, Command, ConfigAction, ExportFormat, Get, Global, RenameKey, Tx, Use, commands_to_complete,
};
use crate::input::{self, Files, Notation};
use crate::render::{self, Output, View};

/// Opens the connection on demand, so that a command can validate its input first.
pub(crate) type Connect<'c> = &'c dyn Fn() -> Result<Connection, Failure>;

/// Executes a command. Arguments and files are validated before the server is contacted.
pub(crate) fn run(cli: &Cli, output: &mut Output, files: &mut Files, connect: Connect<'_>) -> Result<Exit, Failure> {
    let prints_pairs = match &cli.command {
        Command::Set(arguments) => arguments.dry_run,
        command => matches!(command, Command::Get(_) | Command::Export(_) | Command::Shell),
    };
    if output.view == View::Env && !prints_pairs {
        return Err(
            Failure::usage("-o env works only with get, export and set --dry-run").hint("use -o tsv or -o json")
        );
    }

    files.notation = Notation::of(&cli.global);
    let revisions = output.view.is_json().then(|| output.revisions.clone());
    let connect: Connect<'_> = &|| {
        let connection = connect()?;
        if let Use::NoTx(operation) = cli.command.usage(cli.global.output).tx
            && connection.tx.is_some()
        {
            return Err(Failure::usage(format!("{operation} is not supported in an interactive transaction"))
                .hint("commit or roll back first, or unset KVD_TX and omit --tx to run outside the transaction"));
        }
        Ok(connection.logging_revisions(revisions.as_ref()))
    };

    let exit = match &cli.command {
        Command::Get(Get { prefix, all, strip_prefix, .. }) if *all || prefix.is_some() => {
            let prefix = input::prefix(prefix.as_deref())?;
            read::get_prefix(&connect()?, output, &prefix, *strip_prefix)?
        }
        Command::Get(arguments) => {
            let keys = input::keys(&arguments.keys, files)?;
            output.check_input(files)?;
            read::get(&connect()?, output, &keys, arguments.rev)?
        }
        Command::Set(arguments) => {
            let sets = input::pairs(arguments, files, &|| Ok(connect()?.client.info()?.limits))?;
            output.check_input(files)?;
            if arguments.dry_run {
                write::dry_run(output, sets)?
            } else {
                write::set_pairs(&connect()?, output, sets, arguments, &files.tally)?
            }
        }
        Command::Delete(arguments) => write::delete(connect, output, files, arguments)?,
        Command::Copy(copy) if copy.has_many() => {
            let prefixes = input::two_prefixes(&copy.arguments.words.0, copy.all)?;
            prefixes::copy(&connect()?, output, &prefixes, copy)?
        }
        Command::Copy(copy) => {
            let keys = input::two_keys(&copy.arguments.words.0)?;
            copy::copy(&connect()?, output, &keys, Source::Keep, copy.arguments.force)?
        }
        Command::Rename(RenameKey { arguments }) => {
            let keys = input::two_keys(&arguments.words.0)?;
            copy::copy(&connect()?, output, &keys, Source::Delete, arguments.force)?
        }
        Command::Edit(arguments) => {
            let key = input::one_key(&arguments.words.0)?;
            let editor = Editor::from_environment(files)?;
            edit::edit(&connect()?, output, &cli.global, &editor, key)?
        }
        Command::Members(arguments) => {
            let key = input::one_key(&arguments.words.0)?;
            let name = arguments.name.as_deref().map(input::member_name).transpose()?;
            members::members(&connect()?, output, &key, name, arguments, cli.global.read)?
        }
        Command::Add(arguments) => {
            let new = input::new_members(arguments, files)?;
            collections::add(&connect()?, output, new, arguments)?
        }
        Command::Remove(arguments) => {
            let (key, names) = input::removed_members(arguments, files)?;
            if arguments.once {
                collections::acknowledge(&connect()?, output, &key, &names)?
            } else {
                collections::remove(&connect()?, output, &key, &names)?
            }
        }
        Command::Pop(arguments) => {
            let key = input::one_key(&arguments.words.0)?;
            let options = input::pop_options(arguments, &key)?;
            collections::pop(&connect()?, output, &key, arguments, &options)?
        }
        Command::Redis(arguments) => {
            let command = input::redis_command(arguments, files)?;
            redis::run(&connect()?, output, &command)?
        }
        Command::Exists(arguments) => {
            let keys = input::keys(arguments, files)?;
            output.check_input(files)?;
            read::exists(&connect()?, output, keys)?
        }
        Command::Incr(arguments) => {
            if let Some(increment) = input::member_increment(arguments)? {
                collections::increment(&connect()?, output, &increment, arguments.ttl)?
            } else {
                let (key, by) = input::increment(&arguments.words.0)?;
                modify::increment(&connect()?, output, &key, by)?
            }
        }
        Command::Append(arguments) => {
            let (key, value) = input::append(&arguments.words.0, files)?;
            modify::append(&connect()?, output, &key, value)?
        }
        Command::Ttl(arguments) => {
            let key = input::one_key(&arguments.words.0)?;
            modify::ttl(&connect()?, output, &key)?
        }
        Command::Expire(arguments) if arguments.many.has_many() => {
            let prefix = input::prefix(arguments.many.prefix.as_deref())?;
            let ms = input::prefix_expiry(&arguments.words.0)?;
            prefixes::set_expiry(&connect()?, output, &prefix, Some(ms), &arguments.many)?
        }
        Command::Persist(arguments) if arguments.many.has_many() => {
            let prefix = input::prefix(arguments.many.prefix.as_deref())?;
            prefixes::set_expiry(&connect()?, output, &prefix, None, &arguments.many)?
        }
        Command::Expire(arguments) => {
            let (key, ms) = input::expiry(&arguments.words.0)?;
            modify::expire(&connect()?, output, &key, ms, &arguments.many)?
        }
        Command::Persist(arguments) => {
            let key = input::one_key(&arguments.words.0)?;
            modify::persist(&connect()?, output, &key, &arguments.many)?
        }
        Command::List(arguments) => {
            let range = input::list(arguments, cli.global.key_format)?;
            read::list(&connect()?, output, range, arguments.null)?
        }
        Command::Head(arguments) => {
            let key = input::one_key(&arguments.words.0)?;
            read::head(&connect()?, output, key)?
        }
        Command::History(arguments) => {
            let key = input::one_key(&arguments.words.0)?;
            versions::history(&connect()?, output, &key)?
        }
        Command::Rollback(arguments) => {
            let key = input::one_key(&arguments.words.0)?;
            versions::rollback(&connect()?, output, &key, arguments.to)?
        }
        Command::Txn(arguments) => {
            let script = input::script(&arguments.file, files)?;
            output.check_input(files)?;
            transact::txn(&connect()?, output, &script)?
        }
        Command::Tx { command: Tx::Begin { read_only } } => {
            transact::begin(&Connection::without_tx(&cli.global)?.client, output, *read_only)?
        }
        Command::Tx { command: Tx::Commit } => transact::commit(&connect()?, output)?,
        Command::Tx { command: Tx::Rollback } => transact::rollback(&connect()?, output)?,
        Command::Watch(arguments) => {
            output.doubt(arguments.doubt().filter(|_| cli.global.key_format.is_none()))?;
            let (prefix, command) = arguments.prefix_and_command();
            let prefix = input::prefix(prefix.map(AsRef::as_ref))?;
            if command.is_empty() {
                watch::watch(&connect()?, output, prefix, arguments)?
            } else {
                if arguments.mark_end {
                    output.warn("--mark-end is ignored, because the first run of the command has all current keys")?;
                }
                watch_command::watch(&connect()?, output, prefix, command, arguments)?
            }
        }
        Command::Lock(arguments) => {
            let key = input::one_key(&arguments.words.0)?;
            lock::lock(&connect()?, output, key, arguments)?
        }
        Command::Subscribe(arguments) => messages::subscribe(&connect()?, output, arguments)?,
        Command::Publish(arguments) => {
            let message = input::message(arguments, files)?;
            messages::publish(&connect()?, output, arguments.channel.as_bytes(), message)?
        }
        Command::Diff(arguments) => diff::diff(connect, output, files, arguments)?,
        Command::Clients(arguments) => match &arguments.action {
            Some(ClientsAction::Close { client }) => clients::close(&connect()?, output, client)?,
            Some(ClientsAction::List) | None => clients::list(&connect()?, output, arguments.limit)?,
        },
        Command::Config(arguments) => match &arguments.action {
            ConfigAction::Get { name } => config::get(&connect()?, output, name.as_deref())?,
            ConfigAction::Set { name, value } => config::set(&connect()?, output, name, value)?,
        },
        Command::Shell => shell::shell(&cli.global, output)?,
        Command::Completions { shell } => {
            // Generate into memory, because `clap_complete` panics on a broken pipe.
            let mut script = Vec::new();
            clap_complete::generate(*shell, &mut commands_to_complete(), "kvcli", &mut script);
            output.out.write_all(&script)?;
            Exit::Ok
        }
        Command::Man { directory } => {
            output.doubt_directory(directory)?;
            manual(directory)?
        }
        Command::Export(arguments) if arguments.format == ExportFormat::Resp => {
            resp_export::export(connect, output, arguments)?
        }
        Command::Export(arguments) => {
            let prefix = input::prefix(arguments.prefix.as_deref())?;
            if arguments.format == ExportFormat::Env || output.view == View::Env {
                env::export(&connect()?, output, &prefix, arguments)?
            } else {
                files::export(&connect()?, output, &prefix, arguments)?
            }
        }
        Command::Import(arguments) => import::import(connect, output, files, arguments)?,
        Command::Backup(arguments) => backup::run(connect, output, &cli.global, &arguments.command)?,
        Command::Mirror(arguments) => mirror::run(output, &cli.global, &arguments.command)?,
        Command::Stats(arguments) => match arguments.watch {
            Some(period) => server::watch_stats(&connect()?, output, period, arguments.local)?,
            None => server::stats(&connect()?, output, arguments.local)?,
        },
        Command::Top(arguments) if arguments.largest => {
            let prefix = input::prefix(arguments.prefix.as_deref())?;
            sizes::largest(&connect()?, output, &prefix, arguments.limit)?
        }
        Command::Top(arguments) if arguments.prefixes => {
            let prefix = input::prefix(arguments.prefix.as_deref())?;
            let delimiter = input::delimiter(arguments.delimiter.as_deref())?;
            sizes::prefixes(&connect()?, output, &prefix, delimiter.as_deref(), arguments.limit)?
        }
        Command::Top(arguments) => top::top(&connect()?.endpoint, output, arguments)?,
        Command::Slow(arguments) if arguments.reset => slow::reset(&connect()?.endpoint, output)?,
        Command::Slow(arguments) => slow::list(&connect()?.endpoint, output, arguments.limit)?,
        Command::Login(arguments) => login::login(output, arguments, &cli.global)?,
        Command::Status { wait } => status::status(&connect()?, output, *wait)?,
        Command::Member { change, member } => server::change_member(&connect()?, output, *change, member)?,
        Command::Whoami => server::whoami(&connect()?, output)?,
        Command::Info => server::info(&connect()?, output)?,
        Command::Snapshot => server::snapshot(&connect()?, output)?,
        Command::Access { change } => access::access(&connect()?, output, change.as_ref())?,
        Command::Ping => server::ping(&connect()?, output)?,
    };

    output.out.flush()?;
    Ok(exit)
}

/// Writes a manual page for each command.
fn manual(directory: &Path) -> Result<Exit, Failure> {
    let directory = expand(directory)?;
    let written = write_manual(Cli::command(), &directory);
    written
        .with_context(|| format!("cannot write manual pages to {}", directory.display()))
        .map_err(|error| Failure::new(Exit::BadFile, error))?;
    Ok(Exit::Ok)
}

/// A client bound to the selected database. It dereferences to a client inside the transaction, if there is one.
pub(crate) struct Connection {
    endpoint: Rc<Endpoint>,
    pub(crate) client: Client,
    pub(crate) tx: Option<blocking::Tx>,
    /// The database, if the user has chosen one.
    pub(crate) selection: Option<Selection>,
    /// The client that commands use. It sends requests within the transaction if one is open.
    current: Client,
}

/// Returns a client for the selected database.
pub(crate) fn select(client: &Client, selection: Option<Selection>) -> Client {
    match selection {
        None => client.clone(),
        Some(Selection::All) => client.all_databases(),
        Some(Selection::One(database)) => client.database(database.number()).expect("the database number is valid"),
    }
}

impl Connection {
    pub(crate) fn new(
        endpoint: Rc<Endpoint>,
        client: &Client,
        tx: Option<blocking::Tx>,
        selection: Option<Selection>,
    ) -> Connection {
        let current = select(tx.as_deref().unwrap_or(client), selection);
        Connection { endpoint, client: select(client, selection), tx, selection, current }
    }

    pub(crate) fn find(global: &Global) -> Result<Connection, Failure> {
        let Connection { endpoint, client, selection, .. } = Connection::without_tx(global)?;
        if global.cacert.is_some() && !endpoint.urls.contains("https://") {
            return Err(Failure::usage(format!("--cacert needs an https:// URL, but the server is {}", endpoint.urls)));
        }
        let tx = address::transaction(global.tx.as_deref(), |name| std::env::var_os(name))?;
        let tx = tx.map(|id| client.within(&id)).transpose()?;
        Ok(Connection::new(endpoint, &client, tx, selection))
    }

    /// Connects without a transaction, ignoring `--tx` and `KVD_TX`.
    fn without_tx(global: &Global) -> Result<Connection, Failure> {
        let variable = |name: &str| std::env::var_os(name);
        let ResolvedServer { url, profile } = address::find(global, variable)?;
        let endpoint = Endpoint { urls: url, token: credentials::load_token(profile.as_ref(), variable)?, profile };
        let client = endpoint.builder(&endpoint.urls).build()?;
        let client = Client::new(match global.read {
            Some(reads) => client.reading(reads),
            None => client,
        })?;

        let selection = address::database(global, endpoint.profile.as_ref(), variable)?;
        Ok(Connection::new(Rc::new(endpoint), &client, None, selection))
    }

    /// Records the per-partition revisions of responses in `log`, if there is one.
    fn logging_revisions(self, log: Option<&RevisionLog>) -> Connection {
        let Some(log) = log else { return self };
        Connection { client: self.client.logging_revisions(log), current: self.current.logging_revisions(log), ..self }
    }

    /// Returns the selected database, or `None` if none or all are selected.
    fn selected_database(&self) -> Option<Database> {
        self.selection.and_then(Selection::one)
    }

    /// Returns the database for an operation that cannot span databases.
    fn require_one_database(&self, what: &str) -> Result<Database, Failure> {
        if self.selection == Some(Selection::All) {
            return Err(Failure::usage(format!("{what} needs one database, but all are selected")).hint("use --db N"));
        }
        Ok(self.selected_database().unwrap_or_default())
    }
}

impl Deref for Connection {
    type Target = Client;

    fn deref(&self) -> &Client {
        &self.current
    }
}

/// Reports that there are no keys, which can happen with an empty input file.
fn nothing_to_do(output: &mut Output) -> Result<Exit, Failure> {
    output.note("no keys, nothing to do")?;
    Ok(Exit::Ok)
}

/// A single result for one key, such as a counter or a TTL, in each output format.
struct ScalarResult<'f> {
    key: &'f Key<'f>,
    /// The column heading in a table.
    title: &'static str,
    /// The human-readable text.
    human: String,
    /// The machine-readable text.
    plain: String,
    /// The JSON document.
    document: Vec<u8>,
}

impl ScalarResult<'_> {
    fn print(self, output: &mut Output) -> Result<Exit, Failure> {
        let out = &mut output.out;
        match output.view {
            View::Json | View::Ndjson => output.json(&self.document)?,
            View::Human => writeln!(out, "{}", self.human)?,
            View::Piped => writeln!(out, "{}", self.plain)?,
            View::Raw => write!(out, "{}", self.plain)?,
            View::Tsv | View::Env => writeln!(out, "{}\t{}", escape_key(self.key.as_bytes()), self.plain)?,
            View::Table => render::scalar_table(out, self.title, self.key, &self.human)?,
        }
        Ok(Exit::Ok)
    }
}

/// Formats a count as `1 key` or `N keys`.
fn count_of_keys(count: usize) -> String {
    format!("{count} {}", if count == 1 { "key" } else { "keys" })
}

/// Prints a JSON document as JSON, or as `dotted.name value` lines.
fn print_document(output: &mut Output, document: &[u8]) -> Result<Exit, Failure> {
    match output.view {
        view if view.is_json() => output.json(document)?,
        View::Tsv => render::dotted(&mut output.out, '\t', document)?,
        _ => render::dotted(&mut output.out, ' ', document)?,
    }
    Ok(Exit::Ok)
}
