//! Loads the authentication token from an environment variable, a file or a command. There is no flag for the token,
//! because other users can see arguments in the process list.

use std::ffi::OsString;
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context as _, ensure};
use kvd_files::expand;

use crate::exit::{Exit, Failure};
use crate::input::read_utf8;
use crate::profile::Profile;

/// Returns the token from `KVD_TOKEN`, `KVD_TOKEN_FILE` or the profile, in that order.
pub(crate) fn load_token(
    profile: Option<&Profile>,
    variable: impl Fn(&str) -> Option<OsString>,
) -> Result<Option<String>, Failure> {
    let set = |name: &str| variable(name).filter(|value| !value.is_empty());
    if let Some(secret) = set("KVD_TOKEN") {
        let secret = secret.into_string().map_err(|_| Failure::usage("KVD_TOKEN is not valid UTF-8"))?;
        return Ok(Some(secret.trim().to_owned()));
    }
    if let Some(path) = set("KVD_TOKEN_FILE") {
        return from_file(&expand(Path::new(&path))?).map(Some);
    }
    match profile {
        Some(Profile { token_file: Some(path), .. }) => from_file(path).map(Some),
        Some(Profile { token_command: Some(command), .. }) => from_command(command).map(Some),
        _ => Ok(None),
    }
}

fn from_file(path: &Path) -> Result<String, Failure> {
    let text = read_utf8(path).with_context(|| format!("cannot read the token file {}", path.display()));
    text.map(|text| text.trim().to_owned()).map_err(|error| Failure::new(Exit::Usage, error))
}

fn from_command(command: &str) -> Result<String, Failure> {
    let run = || {
        let output =
            Command::new("sh").args(["-c", command]).stdin(Stdio::inherit()).stderr(Stdio::inherit()).output()?;
        ensure!(output.status.success(), "the command failed with {}", output.status);
        let secret = kvd_types::text::decode_utf8(&output.stdout).ok().map(|text| text.trim().to_owned());
        secret.filter(|secret| !secret.is_empty()).context("the command printed no token")
    };
    let secret = run().with_context(|| format!("token_command `{command}`"));
    secret.map_err(|error| Failure::new(Exit::Usage, error))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn token_comes_from_the_first_configured_source() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("token");
        fs::write(&file, "\u{feff}of file\r\n").unwrap();
        let found = |profile: Option<&Profile>, variables: &[(&str, &str)]| {
            load_token(profile, |name| {
                variables.iter().find(|(variable, _)| *variable == name).map(|(_, value)| value.into())
            })
        };

        let path = file.to_str().unwrap();
        assert_eq!(found(None, &[("KVD_TOKEN", " own\n"), ("KVD_TOKEN_FILE", path)]).unwrap().unwrap(), "own");
        assert_eq!(found(None, &[("KVD_TOKEN", ""), ("KVD_TOKEN_FILE", path)]).unwrap().unwrap(), "of file");

        let of_command = |command: &str| Profile { token_command: Some(command.to_owned()), ..Profile::default() };
        assert_eq!(found(Some(&of_command("echo 'it is'")), &[]).unwrap().unwrap(), "it is");
        let of_file = Profile { token_file: Some(file.clone()), ..Profile::default() };
        assert_eq!(found(Some(&of_file), &[]).unwrap().unwrap(), "of file");
        assert_eq!(found(Some(&Profile::default()), &[]).unwrap(), None);

        for (profile, expected) in [(of_command("exit 3"), "exit status: 3"), (of_command("true"), "printed no token")]
        {
            let failure = found(Some(&profile), &[]).unwrap_err();
            let error = format!("{:#}", failure.error.unwrap());
            assert!(failure.exit == Exit::Usage && error.contains(expected), "{error}");
        }
        assert!(found(None, &[("KVD_TOKEN_FILE", "/none/such")]).is_err());
    }
}
