//! Reads and writes tokens.toml, which has one table per token. It contains only hashes of secrets, so it may be
//! world-readable unless it has imported passwords, which can be guessed from their hashes.

use std::collections::{BTreeMap, HashMap};
use std::fs;
use std::io::{ErrorKind, Write};
use std::path::Path;
use std::time::{Duration, SystemTime};

use anyhow::{Context, anyhow, bail, ensure};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use kvd_files::{OutputFile, Readers, make_shared_dir};
use kvd_rest::body::Restrictions;
use kvd_types::text::decode_utf8;
use kvd_types::{Database, Databases, Grant, UnknownDatabase};
use serde::{Deserialize, Serialize};
use toml::value::Datetime;

use super::Token;
use super::secret::Hash;

const HEAD: &str = "\
# Access tokens for kvd. `kvd token` rewrites this file, so comments are not preserved. It contains hashes, not secrets.
# read, write: key prefixes; \"\" matches every key. write implies read, and admin allows everything.
";

const NAME_BYTES_MAX: usize = 64;

/// The contents of tokens.toml.
#[derive(Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct File {
    /// The `[token.NAME]` tables.
    #[serde(default)]
    token: BTreeMap<String, Entry>,
}

/// A token's table. Every version rejects unknown fields, so an older version cannot ignore a newer restriction.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Entry {
    sha256: String,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    read: Vec<String>,
    /// Prefixes that are not valid UTF-8, in base64.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    read_b64: Vec<String>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    write: Vec<String>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    write_b64: Vec<String>,
    /// The databases that the token may access, or `None` for all.
    #[serde(skip_serializing_if = "Option::is_none")]
    databases: Option<Vec<u8>>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    no_clear: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    publish: Option<Vec<String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    subscribe: Option<Vec<String>>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    admin: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    expires: Option<Datetime>,
    /// Whether the secret is a password from Redis. Older kvd versions, which do not limit guesses, reject this field.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    imported: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    needs_password: bool,
}

/// Reads all tokens, sorted by name.
pub fn read_tokens(path: &Path) -> anyhow::Result<Vec<Token>> {
    let context = || format!("cannot load tokens from {}", path.display());
    let bytes = fs::read(path).map_err(|error| match error.kind() {
        ErrorKind::NotFound => {
            anyhow!("{} does not exist; create it with `kvd token create NAME --admin`", path.display())
        }
        _ => anyhow::Error::new(error).context(context()),
    })?;
    let text = decode_utf8(&bytes).with_context(context)?;
    parse_tokens(&text).with_context(context)
}

/// Parses and validates the contents of a token file.
pub fn parse_tokens(text: &str) -> anyhow::Result<Vec<Token>> {
    let file: File = toml::from_str(text)?;

    let mut names = HashMap::new();
    let mut tokens = Vec::new();
    for (name, entry) in file.token {
        check_name(&name)?;
        let token = entry.into_token(name.clone()).with_context(|| format!("[token.{name}]"))?;
        if let Some(other) = names.insert(token.hash, name.clone()) {
            bail!("{other} and {name} have the same sha256: each token needs its own secret");
        }
        tokens.push(token);
    }
    Ok(tokens)
}

/// Validates a token name. Redis clients send it as one word of a command, and use `default` when there is no user
/// name.
pub fn check_name(name: &str) -> anyhow::Result<()> {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    ensure!(
        !name.is_empty() && name.len() <= NAME_BYTES_MAX && name.bytes().all(is_plain) && name != "default",
        "invalid token name {name:?}: use up to {NAME_BYTES_MAX} letters, digits, dots, underscores and dashes; \
         \"default\" is reserved"
    );
    Ok(())
}

/// Serializes tokens in the format of tokens.toml, without the header comment.
pub fn to_text<'t>(tokens: impl IntoIterator<Item = &'t Token>) -> String {
    let entry = |token: &Token| (token.name.clone(), Entry::new(token));
    toml::to_string(&File { token: tokens.into_iter().map(entry).collect() }).expect("tokens always serialize to TOML")
}

/// Returns the complete contents of a token file, including the header comment.
pub fn contents(tokens: &[Token]) -> String {
    format!("{HEAD}\n{}", to_text(tokens))
}

/// Atomically replaces the token file. A file with imported passwords is never world-readable. Returns a warning if the file
/// has lost its owner, group or mode.
pub fn write_tokens(path: &Path, tokens: &[Token]) -> anyhow::Result<Option<String>> {
    // The server may run as another user, which must be able to read the file regardless of the umask.
    let readers = if tokens.iter().any(|token| token.is_imported) { Readers::Owner } else { Readers::Everyone };
    let written = || {
        path.parent().map_or(Ok(()), make_shared_dir)?;
        let mut file = OutputFile::create(path, readers)?;
        file.write_all(contents(tokens).as_bytes())?;
        file.finish()
    };
    written().with_context(|| format!("cannot write {}", path.display()))
}

impl Entry {
    fn new(token: &Token) -> Entry {
        let (read, read_b64) = to_texts(&token.grant.reads);
        let (write, write_b64) = to_texts(&token.grant.writes);
        Entry {
            sha256: token.hash.iter().map(|byte| format!("{byte:02x}")).collect(),
            read,
            read_b64,
            write,
            write_b64,
            databases: token.grant.databases.map(|databases| databases.iter().map(Database::number).collect()),
            no_clear: token.restrictions.no_clear,
            publish: token.restrictions.publish.clone(),
            subscribe: token.restrictions.subscribe.clone(),
            admin: token.grant.is_admin,
            expires: token.expires_ms.map(|expires_ms| date(expires_ms).parse().expect("an RFC 3339 date")),
            imported: token.is_imported,
            needs_password: token.needs_password,
        }
    }

    fn into_token(self, name: String) -> anyhow::Result<Token> {
        let hash = hash_of(&self.sha256).context("sha256 must be the secret's hash, as 64 hexadecimal digits")?;
        let reads = from_texts(self.read, &self.read_b64).context("read_b64")?;
        let writes = from_texts(self.write, &self.write_b64).context("write_b64")?;
        let databases = self.databases.as_deref().map(databases_of).transpose().context("databases")?;
        ensure!(
            !self.admin || databases.is_none(),
            "an admin token can use every database: remove admin or databases from the token's entry"
        );

        let restrictions = Restrictions::new(self.no_clear, self.publish, self.subscribe);
        ensure!(
            !self.admin || restrictions == Restrictions::default(),
            "an admin token can do everything: remove admin, or remove no_clear, publish and subscribe from the token's entry"
        );

        let grant = Grant { reads, writes, is_admin: self.admin, databases };
        let expires_ms = self.expires.map(|expires| {
            let time = humantime::parse_rfc3339(&expires.to_string());
            let time = time.context("expires must be a UTC time, such as 2027-06-30T00:00:00Z")?;
            anyhow::Ok(time.duration_since(SystemTime::UNIX_EPOCH)?.as_millis() as u64)
        });
        let token = Token::restricted(name, hash, grant, restrictions, expires_ms.transpose()?);
        Ok(Token { is_imported: self.imported, needs_password: self.needs_password, ..token })
    }
}

fn databases_of(numbers: &[u8]) -> anyhow::Result<Databases> {
    ensure!(!numbers.is_empty(), "list at least one database, or remove the line to allow all");
    numbers.iter().map(|number| Ok(Database::new(*number).ok_or(UnknownDatabase)?)).collect()
}

/// Parses a hash from hexadecimal digits.
pub(super) fn hash_of(hex: &str) -> Option<Hash> {
    let mut hash = Hash::default();
    let is_hex = hex.len() == 2 * hash.len() && hex.bytes().all(|byte| byte.is_ascii_hexdigit());
    if !is_hex {
        return None;
    }

    for (at, byte) in hash.iter_mut().enumerate() {
        *byte = u8::from_str_radix(&hex[2 * at..2 * at + 2], 16).ok()?;
    }
    Some(hash)
}

/// Splits prefixes into those that are valid UTF-8 and the rest, which are encoded in base64.
fn to_texts(prefixes: &[Vec<u8>]) -> (Vec<String>, Vec<String>) {
    let mut texts = Vec::new();
    let mut others = Vec::new();
    for prefix in prefixes {
        match str::from_utf8(prefix) {
            Ok(text) => texts.push(text.to_owned()),
            Err(_) => others.push(BASE64_STANDARD.encode(prefix)),
        }
    }
    (texts, others)
}

fn from_texts(texts: Vec<String>, others: &[String]) -> anyhow::Result<Vec<Vec<u8>>> {
    let others = others.iter().map(|text| BASE64_STANDARD.decode(text).context("invalid base64"));
    texts.into_iter().map(|text| Ok(text.into_bytes())).chain(others).collect()
}

/// Formats a Unix time in milliseconds as an RFC 3339 timestamp.
pub fn date(ms: u64) -> String {
    humantime::format_rfc3339_seconds(SystemTime::UNIX_EPOCH + Duration::from_millis(ms)).to_string()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    fn token(name: &str, hash: u8) -> Token {
        let grant =
            Grant { reads: vec![b"config/".to_vec(), vec![0xff]], writes: vec![Vec::new()], ..Grant::default() };
        Token::new(name.to_owned(), [hash; 32], grant, Some(1_814_313_600_000))
    }

    #[test]
    fn tokens_round_trip_through_the_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("etc/tokens.toml");
        let admin = Token::new("ops".to_owned(), [2; 32], Grant::all(), None);

        write_tokens(&path, &[admin.clone(), token("worker", 1)]).unwrap();
        assert_eq!(read_tokens(&path).unwrap(), [admin, token("worker", 1)]);
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o644);
        let text = fs::read_to_string(&path).unwrap();
        assert!(text.contains("[token.worker]") && text.contains("expires = 2027-06-30T00:00:00Z"), "{text}");

        // Windows editors may add a byte order mark and CRLF line endings.
        fs::write(&path, format!("\u{feff}{}", text.replace('\n', "\r\n"))).unwrap();
        assert_eq!(read_tokens(&path).unwrap().len(), 2);
    }

    #[test]
    fn invalid_entries_are_reported_and_never_skipped() {
        let sha256 = "ab".repeat(32);
        for (text, expected) in [
            ("[token.a]", "sha256"),
            ("[token.a]\nsha256 = 'x'", "[token.a]: sha256 must be the secret's hash"),
            (&format!("[token.a]\nsha256 = '{sha256}'\nreads = ['a']"), "reads"),
            (&format!("[token.a]\nsha256 = '{sha256}'\nread_b64 = ['%']"), "read_b64: invalid base64"),
            (&format!("[token.a]\nsha256 = '{sha256}'\nexpires = 2027-06-30"), "expires must be a UTC time"),
            (&format!("[token.a]\nsha256 = '{sha256}'\n[token.b]\nsha256 = '{sha256}'"), "a and b have the same"),
            (&format!("[token.'a b']\nsha256 = '{sha256}'"), "invalid token name"),
            (&format!("[token.default]\nsha256 = '{sha256}'"), "invalid token name"),
            (&format!("[token.a]\nsha256 = '{sha256}'\ndatabases = [16]"), "databases: a database is a number"),
            (&format!("[token.a]\nsha256 = '{sha256}'\ndatabases = []"), "list at least one"),
            (&format!("[token.a]\nsha256 = '{sha256}'\ndatabases = [1]\nadmin = true"), "remove admin or"),
            (&format!("[token.a]\nsha256 = '{sha256}'\nno_clear = true\nadmin = true"), "remove admin, or"),
            ("[tokens.a]", "tokens"),
        ] {
            let error = format!("{:#}", parse_tokens(text).unwrap_err());
            assert!(error.contains(expected), "{text}: {error}");
        }
    }
}
