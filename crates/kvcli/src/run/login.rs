//! The `login` command: prompts for a token, verifies it with the server, and saves it in a profile.

use std::fs;
use std::io::{self, BufRead as _, IsTerminal as _, Write as _};
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use kvd_client::blocking::Client;
use kvd_files::{OutputFile, Readers, expand, make_dir};
use kvd_rest::database::Selection;
use kvd_types::Database;
use tempfile::NamedTempFile;

use super::server::whoami_line;
use crate::address;
use crate::exit::{Exit, Failure};
use crate::flags::{Global, Login};
use crate::profile::{self, DEFAULT, Profile};
use crate::render::Output;
use crate::urls;

pub(super) fn login(output: &mut Output, login: &Login, global: &Global) -> Result<Exit, Failure> {
    let variable = |name: &str| std::env::var_os(name).filter(|value| !value.is_empty());
    let of_variable = variable("KVD_PROFILE").map(|name| name.to_string_lossy().into_owned());
    let name = global.profile.clone().or(of_variable).unwrap_or_else(|| DEFAULT.to_owned());
    if !name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte)) {
        return Err(Failure::usage("a profile name may contain only letters, digits, - and _"));
    }
    let directory = address::config_directory(variable)
        .ok_or_else(|| Failure::usage("profiles are in ~/.config/kvd/cli.toml, but HOME is not set"))?;

    let is_stdin = |path: &Option<PathBuf>| path.as_ref().is_some_and(|path| path.as_os_str() == "-");
    if is_stdin(&global.cacert) && login.cert.is_none() && !io::stdin().is_terminal() {
        return Err(Failure::usage("standard input cannot hold both the CA certificate and the token")
            .hint("pass a file name to --cacert"));
    }
    let spool = [&global.cacert, &login.cert, &login.key].into_iter().any(is_stdin).then(spool_stdin).transpose();
    let spool = spool.context("cannot read standard input").map_err(|error| Failure::new(Exit::BadFile, error))?;

    let file = |path: &Option<PathBuf>| match &spool {
        Some(spool) if is_stdin(path) => Ok(Some(spool.path().to_owned())),
        _ => path.as_deref().map(expand).transpose(),
    };
    let single_database = |selection: Selection| {
        selection.one().ok_or_else(|| {
            Failure::usage(
                "a profile cannot use --db all: choose \
             one database",
            )
        })
    };
    let mut profile = Profile {
        url: urls::normalize_with(&login.server, address::default_scheme(global)),
        db: global.db.map(single_database).transpose()?.map(Database::number),
        cacert: file(&global.cacert)?,
        cert: file(&login.cert)?,
        key: file(&login.key)?,
        plain: login.plain,
        ..Profile::default()
    };

    let mut builder = profile.apply(urls::client(&profile.url));
    // A client certificate authenticates the user, so no token is needed.
    let secret = if profile.cert.is_none() { Some(ask()?) } else { None };
    if let Some(secret) = &secret {
        builder = builder.token(secret);
    }
    let whoami = Client::new(builder.build()?)?.whoami()?;

    // Copy the certificate files next to the profile, because the originals may be temporary.
    let mut warnings = Vec::new();
    let mut keep = |extension: &str, bytes: &[u8]| {
        let name = format!("{name}.{extension}");
        warnings.extend(keep(&directory.join(&name), bytes)?);
        Ok::<_, Failure>(Some(PathBuf::from(name)))
    };
    for (path, extension) in
        [(&mut profile.cacert, "ca.pem"), (&mut profile.cert, "cert.pem"), (&mut profile.key, "key.pem")]
    {
        if let Some(named) = path {
            let bytes = fs::read(&*named).with_context(|| format!("cannot read {}", named.display()));
            *path = keep(extension, &bytes.map_err(|error| Failure::new(Exit::BadFile, error))?)?;
        }
    }
    if let Some(secret) = secret {
        profile.token_file = keep("token", secret.as_bytes())?;
    }

    let file = directory.join("cli.toml");
    warnings.extend(profile::write(&file, &name, &profile)?);
    for warning in warnings {
        output.warn(warning)?;
    }
    let saved = profile::named(&file, &name)?;

    // The environment or a kvd.toml may take precedence over the saved profile.
    let bare = Global { url: None, profile: None, cacert: None, ..global.clone() };
    let is_default = address::find(&bare, variable).is_ok_and(|found| found.profile.as_ref() == Some(&saved));
    let command = if is_default { "kvcli".to_owned() } else { format!("kvcli --profile {name}") };
    let unless = if is_default && name == DEFAULT {
        ", unless KVD_URL, KVD_PROFILE or a kvd.toml in the current directory takes precedence"
    } else {
        ""
    };
    output.note(format_args!("{}; `{command}` now connects to {}{unless}", whoami_line(&whoami), saved.url))?;
    if !is_default && name == DEFAULT {
        output.note(format_args!(
            "KVD_URL, KVD_PROFILE or a kvd.toml file is present and takes precedence over this login unless you \
             pass --profile"
        ))?;
    }
    Ok(Exit::Ok)
}

/// Reads the token from the terminal without echo, or from a pipe.
fn ask() -> Result<String, Failure> {
    let mut line = String::new();
    let read = if io::stdin().is_terminal() {
        rpassword::prompt_password("token (input is hidden): ").map(|typed| line = typed)
    } else {
        first_line().map(|piped| line = piped)
    };
    read.context("cannot read the token").map_err(|error| Failure::new(Exit::Usage, error))?;
    match line.trim() {
        "" => Err(Failure::usage("no token given").hint(
            "to create a token, run `kvd token create NAME --write` on the \
             server",
        )),
        secret => Ok(secret.to_owned()),
    }
}

/// Reads one line of standard input, which may be a file with a byte order mark or in UTF-16.
fn first_line() -> io::Result<String> {
    let mut line = String::new();
    crate::input::text_reader(io::stdin())?.read_line(&mut line)?;
    Ok(line)
}

/// Copies standard input to a temporary file, because a certificate is read once to connect and again to save it.
fn spool_stdin() -> io::Result<NamedTempFile> {
    let mut file = NamedTempFile::new()?;
    io::copy(&mut io::stdin(), &mut file)?;
    Ok(file)
}

fn keep(path: &Path, bytes: &[u8]) -> Result<Option<String>, Failure> {
    let write = || {
        make_dir(path.parent().unwrap_or(Path::new("")), 0o700)?;
        let mut draft = OutputFile::create(path, Readers::Owner)?;
        draft.write_all(bytes)?;
        draft.finish()
    };
    let written = write().with_context(|| format!("cannot write {}", path.display()));
    written.map_err(|error| Failure::new(Exit::BadFile, error))
}
