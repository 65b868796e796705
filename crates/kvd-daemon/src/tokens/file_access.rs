//! Hides the hashes of imported passwords from other users, while the server can still read its token file.

use std::fs;
use std::io;
use std::os::unix::fs::{MetadataExt as _, chown};
use std::path::Path;

use anyhow::Context;
use kvd_config::Config;
use kvd_store::tokens::Token;
use kvd_store::tokens::file::write_tokens;
use rustix::fs::{FileType, Mode, fchmod, fstat};
use rustix::process::geteuid;

use crate::print_warnings;
use crate::service_group::{grant_read, service_group};

/// Writes a token file. If that makes a file of root private, the server's group or user gets access to it.
pub(super) fn save_tokens(path: &Path, tokens: &[Token], config: &Config) -> anyhow::Result<()> {
    let keeps_access = fs::metadata(path).is_ok_and(|old| old.uid() != 0 || old.mode() & 0o004 == 0);
    print_warnings(write_tokens(path, tokens)?);
    if keeps_access || !has_imported(tokens) || !geteuid().is_root() {
        return Ok(());
    }

    if let Some(group) = service_group() {
        return grant_read(group, path);
    }
    match fs::metadata(&config.data_dir) {
        // The server has never run, so its user is unknown.
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        data_dir => data_dir
            .and_then(|data_dir| chown(path, Some(data_dir.uid()), None))
            .with_context(|| format!("cannot give the server's user access to {}", path.display())),
    }
}

/// Makes the file to which standard output is redirected private, if it is world-readable and `tokens` are about to reveal
/// the hash of an imported password.
pub(super) fn restrict_stdout(tokens: &[Token]) -> anyhow::Result<()> {
    if !has_imported(tokens) {
        return Ok(());
    }

    let mode = fstat(io::stdout()).context("cannot inspect standard output")?.st_mode;
    if FileType::from_raw_mode(mode).is_file() && Mode::from_raw_mode(mode).contains(Mode::ROTH) {
        fchmod(io::stdout(), Mode::RUSR | Mode::WUSR).context("cannot make the output file private; use --file")?;
    }
    Ok(())
}

fn has_imported(tokens: &[Token]) -> bool {
    tokens.iter().any(|token| token.is_imported)
}
