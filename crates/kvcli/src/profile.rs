//! Profiles: servers by name, in `cli.toml` beside the user's kvd.toml, with what it takes to talk to each. `kvcli login` writes
//! them.

use std::collections::BTreeMap;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use kvd_client::Builder;
use kvd_files::{Draft, expand_in, make_dir};
use serde::{Deserialize, Serialize};

use crate::exit::{Exit, Failure};
use crate::input::read_utf8;

/// The profile that is meant where nobody names one.
pub(crate) const DEFAULT: &str = "default";

/// The whole file.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct File {
    /// `[profile.NAME]`
    #[serde(default)]
    profile: BTreeMap<String, Profile>,
}

/// A server or a cluster, and what it takes to talk to it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Profile {
    /// Several of a cluster have commas between.
    pub(crate) url: String,
    /// The database that commands work in.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) db: Option<u8>,
    /// The authority of its certificate, in PEM. Relative paths begin beside the file.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) cacert: Option<PathBuf>,
    /// What this client shows a server that asks for a certificate, and its private key; likewise.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) cert: Option<PathBuf>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) key: Option<PathBuf>,
    /// Where the secret of the token is.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) token_file: Option<PathBuf>,
    /// A command for the shell that prints it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) token_command: Option<String>,
    /// The token is sent without TLS, too.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) plain: bool,
}

impl Profile {
    /// What it says of certificates, and of a secret without TLS.
    pub(crate) fn apply(&self, mut builder: Builder) -> Builder {
        builder = builder.plain(self.plain);
        if let Some(path) = &self.cacert {
            builder = builder.ca_file(path);
        }
        match (&self.cert, &self.key) {
            (Some(cert), Some(key)) => builder.certificate(cert, key),
            _ => builder,
        }
    }
}

/// All profiles of a file; none where there is no file.
fn read(path: &Path) -> Result<BTreeMap<String, Profile>, Failure> {
    let text = match read_utf8(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(BTreeMap::new()),
        text => text.with_context(|| format!("can't read {}", path.display())),
    };
    let file = text.and_then(|text| toml::from_str(&text).with_context(|| format!("can't use {}", path.display())));
    let File { mut profile } = file.map_err(|error| Failure::new(Exit::Usage, error))?;
    let beginning = path.parent().unwrap_or(Path::new(""));
    for profile in profile.values_mut() {
        let Profile { cacert, cert, key, token_file, .. } = profile;
        for path in [cacert, cert, key, token_file].into_iter().flatten() {
            *path = beginning.join(expand_in(beginning, path)?);
        }
    }
    Ok(profile)
}

/// The profile of this name.
pub(crate) fn named(path: &Path, name: &str) -> Result<Profile, Failure> {
    let mut profiles = read(path)?;
    if let Some(found) = profiles.remove(name) {
        return Ok(found);
    }
    let known: Vec<_> = profiles.keys().map(String::as_str).collect();
    let hint = if known.is_empty() { example(name) } else { format!("there is {}", known.join(", ")) };
    let missing = if path.exists() { "" } else { ", which does not exist" };
    let error = anyhow::anyhow!("there is no profile `{name}` in {}{missing}", path.display());
    Err(Failure::new(Exit::Usage, error).hint(hint))
}

/// The first profile that `is_meant`, if there is one.
pub(crate) fn find(path: &Path, is_meant: impl Fn(&str, &Profile) -> bool) -> Result<Option<Profile>, Failure> {
    Ok(read(path)?.into_iter().find(|(name, profile)| is_meant(name, profile)).map(|(_, profile)| profile))
}

fn example(name: &str) -> String {
    format!(
        "`kvcli login URL --profile {name}` makes one, or write there: [profile.{name}] and below it: url = \"http://HOST:PORT\""
    )
}

/// Writes a profile in the place of the one that has this name. What else is in the file stays as it is.
pub(crate) fn write(path: &Path, name: &str, profile: &Profile) -> Result<(), Failure> {
    // Else what is there would be lost, or stay in the way.
    read(path)?;
    let before = if path.exists() { read_utf8(path)? } else { String::new() };
    let text = replaced(&before, name, profile).map_err(|error| Failure::new(Exit::BadFile, error))?;
    let written = || {
        make_dir(path.parent().unwrap_or(Path::new("")), 0o700)?;
        let mut draft = Draft::new(path)?;
        draft.write_all(text.as_bytes())?;
        draft.replace()
    };
    let written = written().with_context(|| format!("can't write {}", path.display()));
    written.map_err(|error| Failure::new(Exit::BadFile, error))
}

fn replaced(text: &str, name: &str, profile: &Profile) -> anyhow::Result<String> {
    let header = format!("[profile.{name}]");
    let mut is_replaced = false;
    let others = text.lines().filter(|line| {
        if line.trim_start().starts_with('[') {
            is_replaced = line.trim() == header;
        }
        !is_replaced
    });
    let others: String = others.flat_map(|line| [line, "\n"]).collect();
    let text = format!("{}\n\n{header}\n{}", others.trim_end(), toml::to_string(profile)?);
    let text = text.trim_start().to_owned();
    let read: File = toml::from_str(&text).context("the file has a profile of this name in another spelling")?;
    anyhow::ensure!(read.profile.get(name) == Some(profile), "the name can't stand in the file");
    Ok(text)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn a_profile_names_a_server_or_says_why_it_does_not() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("cli.toml");
        let found = |name| {
            named(&path, name).map_err(|failure| {
                assert_eq!(failure.exit, Exit::Usage);
                format!("{:#}; {}", failure.error.unwrap(), failure.hint.unwrap_or_default())
            })
        };
        let missing = found("a").unwrap_err();
        assert!(missing.contains("cli.toml, which does not exist; `kvcli login URL --profile a`"), "{missing}");
        fs::write(&path, "[profile.a]\nurl = 'http://a:1'\n[profile.b]\nurl = 'https://b:1'\ncacert = 'ca.pem'")
            .unwrap();
        assert_eq!(found("a").unwrap().url, "http://a:1");
        assert_eq!(found("b").unwrap().cacert, Some(directory.path().join("ca.pem")));
        assert!(found("c").unwrap_err().ends_with("; there is a, b"));
        fs::write(&path, "[profile.a]\nurl = 'http://a:1'\nuser = 'me'").unwrap();
        let error = found("a").unwrap_err();
        assert!(error.contains("line 3") && error.contains("`user`"), "{error}");
    }

    #[test]
    fn a_profile_is_replaced_and_the_rest_of_the_file_stays() {
        let profile = |url: &str| Profile { url: url.to_owned(), plain: true, ..Profile::default() };
        let before = "# mine\n[profile.a]\nurl = 'http://a:1' # old\n\n# other\n[profile.b]\nurl = 'http://b:1'\n";
        let after = replaced(before, "a", &profile("http://c:1")).unwrap();
        assert_eq!(
            after,
            "# mine\n[profile.b]\nurl = 'http://b:1'\n\n[profile.a]\nurl = \"http://c:1\"\nplain = true\n"
        );
        assert_eq!(replaced("", "a", &profile("x")).unwrap(), "[profile.a]\nurl = \"x\"\nplain = true\n");
        assert!(replaced("profile.a.url = 'x'", "a", &profile("x")).is_err());
        assert!(replaced("", "a b", &profile("x")).is_err());
    }
}
