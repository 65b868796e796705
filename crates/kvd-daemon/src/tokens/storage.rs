//! The storage that `kvd token` reads and changes: either the server's token file or a running cluster.

use std::fs::File;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use http::Method;
use kvd_config::{Config, Loaded, TOKEN_FILE};
use kvd_files::make_shared_dir;
use kvd_rest::authorization::UNCONFIRMED;
use kvd_store::tokens::copy::stale_file_advice;
use kvd_store::tokens::file::{parse_tokens, read_tokens, to_text};
use kvd_store::tokens::{ADMIN, Token};
use kvd_store::{TOKENS_REQUIRED_FILE, has_data, secret_file};

use super::file_access::save_tokens;
use crate::cluster::demo_dirs;
use crate::daemon::{Instance, RunningServer, ServerSelector};
use crate::print_warnings;
use crate::settings_advice::new_config_file;

const ROUTE: &str = "/v1/admin/tokens";

/// The location of the authoritative tokens.
pub(super) enum TokenStorage {
    File {
        path: PathBuf,
        usage: Usage,
        /// A lock that prevents concurrent commands from overwriting each other's changes.
        _lock: Option<File>,
    },
    /// A running cluster. A change sent to one member is replicated to all.
    Cluster {
        member: Box<RunningServer>,
        /// The member's tokens.toml, if it has one.
        path: Option<PathBuf>,
    },
}

/// Whether and how a server uses a token file.
pub(super) enum Usage {
    /// `security.tokens` names the file.
    Configured,
    /// The file belongs to a cluster member that is not running, and can differ from the cluster's tokens.
    StoppedMember,
    /// `security.tokens` is not set, so no server uses the file yet.
    Unconfigured {
        /// The configuration file in which to set `security.tokens`, or `None` if the server has no configuration file.
        config_file: Option<PathBuf>,
    },
}

/// The kind of access that a command needs to the tokens.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Access {
    List,
    Export,
    Change,
}

/// The tokens read from a file or a cluster.
pub(super) struct Listing {
    pub(super) tokens: Vec<Token>,
    /// Whether the list is known to be current. False if the member could not reach a quorum and may have missed
    /// changes.
    pub(super) is_confirmed: bool,
}

impl TokenStorage {
    /// Locates the selected server's tokens, and locks the token file for a change. For a stopped cluster member, only
    /// listing is allowed.
    pub(super) fn find(loaded: &Loaded, which: &ServerSelector, access: Access) -> anyhow::Result<TokenStorage> {
        let config = &loaded.config;
        let running = find_server(loaded, which)?;

        // A running server may have been started with other flags, or another configuration file, than this command.
        let configured = match running.as_ref().and_then(RunningServer::sources) {
            Some(sources) => sources.tokens_file(),
            None => config.tokens.clone(),
        };

        if running.is_none() && !which.listen.is_empty() {
            let warning =
                "--listen matches no running server, so this command uses the token file of its own configuration";
            print_warnings([warning.to_owned()]);
        }
        if let Some(own) = &config.tokens
            && configured.as_ref().is_none_or(|used| used != own && used.canonicalize().ok() != own.canonicalize().ok())
        {
            print_warnings([format!(
                "{} ({}) is not used, because the running server has other token settings, which this command follows",
                own.display(),
                loaded.layers.origin("security.tokens")
            )]);
        }

        let is_stopped_member = running.is_none() && is_member(config);
        let (path, usage) = match (configured, running) {
            (path, Some(member)) if member.is_member() => {
                return Ok(TokenStorage::Cluster { member: Box::new(member), path });
            }
            (Some(path), _) if is_stopped_member => (path, Usage::StoppedMember),
            (Some(path), _) => (path, Usage::Configured),
            (None, _) if is_stopped_member && has_data(&config.data_dir) => {
                (config.data_dir.join(TOKEN_FILE), Usage::StoppedMember)
            }
            (None, running) => unconfigured(loaded, which, running.as_ref(), access)?,
        };

        ensure!(
            access == Access::List || !matches!(usage, Usage::StoppedMember),
            "this command needs a running member of the cluster, but no server is running with {}: start it, \
             specify its directory with --data-dir, or run the command on another member",
            config.data_dir.display()
        );
        let _lock = (access == Access::Change).then(|| lock(&path)).transpose()?;
        Ok(TokenStorage::File { path, usage, _lock })
    }

    /// Reads all tokens.
    pub(super) fn tokens(&self) -> anyhow::Result<Listing> {
        match self {
            // A missing file counts as empty, but any other read failure is an error.
            TokenStorage::File { path, .. } => {
                Ok(Listing { tokens: if path.exists() { read_tokens(path)? } else { Vec::new() }, is_confirmed: true })
            }
            TokenStorage::Cluster { member, .. } => {
                let body = member.request(Method::GET, ROUTE, String::new())?;
                let text = str::from_utf8(&body)?;
                Ok(Listing { tokens: parse_tokens(text)?, is_confirmed: !text.starts_with(UNCONFIRMED) })
            }
        }
    }

    /// Adds all of `new_tokens` or none. `tokens` is the current list, which is needed to rewrite a file.
    pub(super) fn add(&self, mut tokens: Vec<Token>, new_tokens: Vec<Token>, config: &Config) -> anyhow::Result<()> {
        match self {
            TokenStorage::File { path, .. } => {
                tokens.extend(new_tokens);
                save_tokens(path, &tokens, config)
            }
            TokenStorage::Cluster { member, .. } => member.request(Method::POST, ROUTE, to_text(&new_tokens)).map(drop),
        }
    }

    /// Removes the token `name`. `tokens` is the current list, which is needed to rewrite a file.
    pub(super) fn remove(&self, mut tokens: Vec<Token>, name: &str, config: &Config) -> anyhow::Result<()> {
        match self {
            TokenStorage::File { path, .. } => {
                tokens.retain(|token| token.name != name);
                save_tokens(path, &tokens, config)
            }
            TokenStorage::Cluster { member, .. } => {
                // The name belongs to an existing token, so it contains no characters that need URL escaping.
                member.request(Method::DELETE, &format!("{ROUTE}?name={name}"), String::new()).map(drop)
            }
        }
    }
}

impl Listing {
    /// Returns the tokens, or fails if the member could not confirm with a quorum that they are current.
    pub(super) fn confirmed(self) -> anyhow::Result<Vec<Token>> {
        ensure!(
            self.is_confirmed,
            "this member cannot reach a quorum, so its tokens may be out of date: try again, or use another member"
        );
        Ok(self.tokens)
    }
}

/// Returns the running server whose tokens the command uses. If no flag or setting selects a server or a token file, that is a
/// member of the demo cluster in the working directory.
fn find_server(loaded: &Loaded, which: &ServerSelector) -> anyhow::Result<Option<RunningServer>> {
    let config = &loaded.config;
    if which.is_dir_named || !which.listen.is_empty() || config.tokens.is_some() || is_member(config) {
        return RunningServer::find(config, which);
    }

    let is_selected = which.is_in_memory_named || loaded.layers.settings().any(|(name, _)| name == "storage.dir");
    if !is_selected {
        for dir in demo_dirs() {
            if let Some(member) = RunningServer::of(Instance::new(&std::path::absolute(dir)?))? {
                return Ok(Some(member));
            }
        }
    }
    Ok(None)
}

/// Chooses the token file's path when `security.tokens` is not set. The file goes next to the server's configuration
/// file. If a server selected with `--data-dir` or `--listen` has no configuration file, the token file goes in its
/// data directory.
fn unconfigured(
    loaded: &Loaded,
    which: &ServerSelector,
    running: Option<&RunningServer>,
    access: Access,
) -> anyhow::Result<(PathBuf, Usage)> {
    let config_file = match running.and_then(RunningServer::sources) {
        Some(sources) => sources.config_file(),
        None => loaded.file.as_deref().filter(|file| file.is_file()),
    };

    let data_dir = running.map(RunningServer::data_dir).or(which.is_dir_named.then_some(&*loaded.config.data_dir));
    if let (None, Some(dir)) = (config_file, data_dir) {
        let path = dir.join(TOKEN_FILE);
        if access == Access::Change {
            Instance::create(dir, "choose another directory with --data-dir")?;
        }
        return Ok((path, Usage::Unconfigured { config_file: None }));
    }

    let config_file = std::path::absolute(config_file.unwrap_or(new_config_file()))?;
    Ok((config_file.with_file_name(TOKEN_FILE), Usage::Unconfigured { config_file: Some(config_file) }))
}

/// Returns whether the server is a cluster member, based on the presence of the cluster secret.
fn is_member(config: &Config) -> bool {
    secret_file(config).exists() || config.data_dir.join(TOKENS_REQUIRED_FILE).exists()
}

/// Locks the directory of a token file until the result is dropped.
fn lock(path: &Path) -> anyhow::Result<File> {
    let dir = path.parent().context("security.tokens is not a file path")?;
    let locked = make_shared_dir(dir).and_then(|()| File::open(dir)).and_then(|dir| dir.lock().map(|()| dir));
    locked.with_context(|| format!("cannot use the directory {}", dir.display()))
}

/// Rewrites the member's token file with the cluster's tokens. Returns a message for the user that reports success or
/// failure. The token from `security.admin_token_file` is omitted, so that a replaced secret cannot become valid again.
pub(super) fn update_file(cluster: &TokenStorage, path: &Path, config: &Config) -> String {
    let has_admin_file = config.admin_token_file.is_some();
    let update = || {
        // Take the lock first, so that a concurrent command cannot overwrite a newer listing with an older one.
        let _lock = lock(path)?;
        let mut tokens = cluster.tokens()?.confirmed()?;
        tokens.retain(|token| !(has_admin_file && token.name == ADMIN));
        save_tokens(path, &tokens, config)
    };

    let shown = path.display();
    match update() {
        Ok(()) => format!("{shown} now has the cluster's tokens; the files of other members are unchanged"),
        Err(error) => {
            format!("the change is in effect, but {shown} was not updated: {error:#}. {}", stale_file_advice(path))
        }
    }
}
