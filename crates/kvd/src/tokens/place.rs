//! Where `kvd token` finds tokens and leaves its changes: in the file that the server reads, or with the members of a cluster.

use std::fs::File;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use http::Method;
use kvd_files::make_shared_dir;
use rustix::process::geteuid;

use super::Token;
use super::copy::UNCONFIRMED;
use super::file::{parse, read, to_text, write};
use crate::config::{Config, Loaded};
use crate::daemon::{Running, Which};
use crate::server::SECRET_FILE;

/// Where tokens are when no configuration says so: beside it.
const FILE: &str = "tokens.toml";

const ROUTE: &str = "/v1/admin/tokens";

/// The place.
pub(super) enum Place {
    File {
        path: PathBuf,
        /// Two commands at once must not undo each other's change.
        _lock: Option<File>,
    },
    /// All members go by what one of them is told.
    Cluster {
        member: Box<Running>,
        /// The member's tokens.toml.
        path: PathBuf,
    },
}

/// The kind of access that a command needs to the tokens.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Access {
    List,
    Export,
    Change,
}

/// The tokens of a place.
pub(super) struct Listing {
    pub(super) tokens: Vec<Token>,
    /// False if a member could not reach a quorum, and may have missed changes.
    pub(super) is_confirmed: bool,
}

impl Place {
    /// # Errors
    /// The file can't be used; or the server is a member of a cluster, and does not run.
    pub(super) fn find(loaded: &Loaded, which: &Which, access: Access) -> anyhow::Result<Place> {
        let (config, changes) = (&loaded.config, access == Access::Change);
        let Some(path) = &config.tokens else {
            return Place::file(configuration(loaded)?.with_file_name(FILE), changes);
        };
        let running = Running::find(config, which)?;
        let runs = running.is_some();
        if let Some(member) = running.filter(Running::is_member) {
            return Ok(Place::Cluster { member: Box::new(member), path: path.clone() });
        }
        ensure!(
            access == Access::List || runs || !is_member(config),
            "this command needs a running member of the cluster, but no server runs with {}: start it, name its directory \
             with --data-dir, or run the command on another member",
            config.data_dir.display()
        );
        Place::file(path.clone(), changes)
    }

    fn file(path: PathBuf, changes: bool) -> anyhow::Result<Place> {
        let _lock = changes.then(|| lock(&path)).transpose()?;
        Ok(Place::File { path, _lock })
    }

    /// All of them.
    ///
    /// # Errors
    /// They can't be read.
    pub(super) fn tokens(&self) -> anyhow::Result<Listing> {
        match self {
            // One that nobody has begun yet is empty; but no other that can't be read.
            Place::File { path, .. } => {
                Ok(Listing { tokens: if path.exists() { read(path)? } else { Vec::new() }, is_confirmed: true })
            }
            Place::Cluster { member, .. } => {
                let body = member.ask(Method::GET, ROUTE, String::new())?;
                let text = str::from_utf8(&body)?;
                Ok(Listing { tokens: parse(text)?, is_confirmed: !text.starts_with(UNCONFIRMED) })
            }
        }
    }

    /// Adds one to these.
    ///
    /// # Errors
    /// The file can't be written, or the members have not agreed on it.
    pub(super) fn add(&self, mut tokens: Vec<Token>, token: Token) -> anyhow::Result<()> {
        match self {
            Place::File { path, .. } => {
                tokens.push(token);
                write(path, &tokens)
            }
            Place::Cluster { member, .. } => member.ask(Method::POST, ROUTE, to_text([&token])).map(drop),
        }
    }

    /// Takes one away.
    ///
    /// # Errors
    /// As `add`.
    pub(super) fn remove(&self, mut tokens: Vec<Token>, name: &str) -> anyhow::Result<()> {
        match self {
            Place::File { path, .. } => {
                tokens.retain(|token| token.name != name);
                write(path, &tokens)
            }
            Place::Cluster { member, .. } => {
                // There is one of this name: it has letters, digits, dots and dashes alone.
                member.ask(Method::DELETE, &format!("{ROUTE}?name={name}"), String::new()).map(drop)
            }
        }
    }
}

impl Listing {
    /// Returns the tokens if they are known to be current.
    ///
    /// # Errors
    /// The member could not reach a quorum.
    pub(super) fn confirmed(self) -> anyhow::Result<Vec<Token>> {
        ensure!(
            self.is_confirmed,
            "this member cannot reach a quorum, so its tokens may be out of date: try again, or use another member"
        );
        Ok(self.tokens)
    }
}

/// The file that the server reads, or that it would.
pub(super) fn configuration(loaded: &Loaded) -> anyhow::Result<PathBuf> {
    let usual = if geteuid().is_root() { "/etc/kvd/kvd.toml" } else { "kvd.toml" };
    Ok(std::path::absolute(loaded.file.as_deref().unwrap_or(Path::new(usual)))?)
}

/// Whether this is the data of a member, which has the secret of its cluster.
fn is_member(config: &Config) -> bool {
    let default = config.data_dir.join(SECRET_FILE);
    config.cluster.secret_file.as_deref().unwrap_or(&default).exists()
}

/// Locks the directory of a token file until the result is dropped.
pub(super) fn lock(path: &Path) -> anyhow::Result<File> {
    let dir = path.parent().context("security.tokens names no file")?;
    let locked = make_shared_dir(dir).and_then(|()| File::open(dir)).and_then(|dir| dir.lock().map(|()| dir));
    locked.with_context(|| format!("can't use the directory {}", dir.display()))
}
