//! Reads and writes profiles: named connection settings in `cli.toml` in the user's configuration directory. `kvcli
//! login` creates them.

use std::collections::BTreeMap;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use kvd_client::Builder;
use kvd_files::{OutputFile, Readers, expand_in, make_dir};
use serde::{Deserialize, Serialize};

use crate::exit::{Exit, Failure};
use crate::input::read_utf8;

/// The profile that is used when none is specified.
pub(crate) const DEFAULT: &str = "default";

/// The contents of `cli.toml`.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct File {
    /// The `[profile.NAME]` tables.
    #[serde(default)]
    profile: BTreeMap<String, Profile>,
}

/// The connection settings for a server or a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Profile {
    /// One URL, or the comma-separated URLs of cluster members.
    pub(crate) url: String,
    /// The default database.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) db: Option<u8>,
    /// The CA certificate in PEM format. Relative paths in a profile are resolved against the directory of `cli.toml`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) cacert: Option<PathBuf>,
    /// The client certificate for mutual TLS. `key` is its private key.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) cert: Option<PathBuf>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) key: Option<PathBuf>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) token_file: Option<PathBuf>,
    /// A shell command that prints the token.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) token_command: Option<String>,
    /// Whether the token may be sent without TLS.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) plain: bool,
}

impl Profile {
    /// Applies the profile's TLS settings to a client builder.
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

/// Reads all profiles. A missing file has no profiles.
fn read(path: &Path) -> Result<BTreeMap<String, Profile>, Failure> {
    let text = match read_utf8(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(BTreeMap::new()),
        text => text.with_context(|| format!("cannot read {}", path.display())),
    };
    let file = text.and_then(|text| toml::from_str(&text).with_context(|| format!("cannot use {}", path.display())));
    let File { mut profile } = file.map_err(|error| Failure::new(Exit::Usage, error))?;

    let directory = path.parent().unwrap_or(Path::new(""));
    for profile in profile.values_mut() {
        let Profile { cacert, cert, key, token_file, .. } = profile;
        for path in [cacert, cert, key, token_file].into_iter().flatten() {
            *path = directory.join(expand_in(directory, path)?);
        }
    }
    Ok(profile)
}

/// Returns the profile called `name`, or an error that lists the available profiles.
pub(crate) fn named(path: &Path, name: &str) -> Result<Profile, Failure> {
    let mut profiles = read(path)?;
    if let Some(found) = profiles.remove(name) {
        return Ok(found);
    }

    let names: Vec<_> = profiles.keys().map(String::as_str).collect();
    let hint = if names.is_empty() { example(name) } else { format!("available profiles: {}", names.join(", ")) };
    let missing = if path.exists() { "" } else { ", which does not exist" };
    let error = anyhow::anyhow!("profile `{name}` not found in {}{missing}", path.display());
    Err(Failure::new(Exit::Usage, error).hint(hint))
}

/// Returns the first profile that matches the predicate.
pub(crate) fn find(path: &Path, is_meant: impl Fn(&str, &Profile) -> bool) -> Result<Option<Profile>, Failure> {
    Ok(read(path)?.into_iter().find(|(name, profile)| is_meant(name, profile)).map(|(_, profile)| profile))
}

fn example(name: &str) -> String {
    format!(
        "`kvcli login URL --profile {name}` creates the profile. You can also add a [profile.{name}] table with url \
         = \"http://HOST:PORT\""
    )
}

/// Adds or replaces the profile called `name`, and preserves the rest of the file. Returns a warning if the file has lost its
/// owner, group or mode.
pub(crate) fn write(path: &Path, name: &str, profile: &Profile) -> Result<Option<String>, Failure> {
    // Validate the file first. Rewriting an invalid file could lose its contents or leave it unusable.
    read(path)?;
    let before = if path.exists() { read_utf8(path)? } else { String::new() };
    let text = replaced(&before, name, profile).map_err(|error| Failure::new(Exit::BadFile, error))?;

    let written = || {
        make_dir(path.parent().unwrap_or(Path::new("")), 0o700)?;
        let mut draft = OutputFile::create(path, Readers::Default)?;
        draft.write_all(text.as_bytes())?;
        draft.finish()
    };
    let written = written().with_context(|| format!("cannot write {}", path.display()));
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

    let read: File =
        toml::from_str(&text).context("the file already defines this profile in a different TOML syntax")?;
    anyhow::ensure!(read.profile.get(name) == Some(profile), "the profile name is not a plain TOML key");
    Ok(text)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn profiles_are_found_by_name() {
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
        assert!(found("c").unwrap_err().ends_with("; available profiles: a, b"));

        fs::write(&path, "[profile.a]\nurl = 'http://a:1'\nuser = 'me'").unwrap();
        let error = found("a").unwrap_err();
        assert!(error.contains("line 3") && error.contains("`user`"), "{error}");
    }

    #[test]
    fn replacing_a_profile_preserves_the_others() {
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
