//! Finds the users in redis.conf, an ACL file or the output of ACL LIST.
//!
//! Only redis.conf has quoting rules. In an ACL file, and in what `redis-cli` writes to a pipe, quotes and backslashes are
//! ordinary characters. On a terminal, `redis-cli` numbers such lines and quotes each as a whole.

use std::collections::{BTreeSet, HashSet};

use anyhow::{Context as _, bail, ensure};
use kvd_resp::inline;
use kvd_types::text;

use super::DEFAULT_USER;

/// The parts of a file that determine access.
#[derive(Default)]
pub(super) struct Definitions {
    /// The users, including the default user if `requirepass` defines it.
    pub(super) users: Vec<UserLine>,
    /// Whether a `user default` line overrides `requirepass`.
    pub(super) ignores_requirepass: bool,
    /// The commands that `rename-command` disables or renames for all users, in lower case.
    pub(super) hidden_commands: BTreeSet<Vec<u8>>,
    /// Whether `acl-pubsub-default` gives all channels to a user without rules on channels.
    pub(super) has_all_channels_by_default: bool,
    /// Whether the file has only users, so that it does not show the server's `rename-command` lines.
    pub(super) has_only_users: bool,
}

/// A user's name and rules. It does not implement `Debug`, because the rules contain passwords.
pub(super) struct UserLine {
    pub(super) number: usize,
    pub(super) name: Vec<u8>,
    pub(super) rules: Vec<Vec<u8>>,
}

/// Parses a file. Fails if it is malformed, or if it refers to other files that can define users.
pub(super) fn parse(file: &[u8]) -> anyhow::Result<Definitions> {
    let text = text::decode(file)?;
    text::check_lines(&text)?;

    let lines = (1..).zip(text::lines(&text).map(<[u8]>::trim_ascii));
    let lines: Vec<(usize, &[u8])> = lines.filter(|(_, line)| !line.is_empty() && !line.starts_with(b"#")).collect();
    let is_user = |line: &[u8]| line.starts_with(b"user ") || line[0].is_ascii_digit();
    let has_only_users = lines.iter().all(|(_, line)| is_user(line));

    // The manual advises appending the `rename-command` lines to the output of ACL LIST, which must not change its quoting.
    // That output has only the hashes of passwords.
    let is_rename = |line: &[u8]| line.starts_with(b"rename-command ");
    let has_password = |line: &[u8]| literal_words(line).iter().any(|word| word.starts_with(b">"));
    let is_list = lines.iter().all(|(_, line)| is_user(line) && !has_password(line) || is_rename(line));
    let is_configuration = !has_only_users && !is_list;

    let mut definitions = Definitions { has_only_users, ..Definitions::default() };
    let mut requirepass = None;
    let mut names = HashSet::new();
    for (number, line) in lines {
        let words = split(line, is_configuration || is_rename(line)).with_context(|| format!("line {number}"))?;
        let Some((directive, arguments)) = words.split_first() else { continue };

        match (&directive.to_ascii_lowercase()[..], arguments) {
            (b"user", [name, rules @ ..]) => {
                ensure!(names.insert(name.clone()), "line {number}: this user is already defined; keep only one line");
                definitions.users.push(UserLine { number, name: name.clone(), rules: rules.to_vec() });
            }
            (b"user", _) => bail!("line {number}: expected a name after user"),
            (b"requirepass", [password]) if password.is_empty() => requirepass = None,
            (b"requirepass", [password]) => requirepass = Some(default_user(number, password)),
            (b"requirepass", _) => {
                bail!("line {number}: expected one password after requirepass; quote it if it has spaces")
            }
            (b"aclfile", [path]) if path.is_empty() => {}
            (b"aclfile", _) => bail!(
                "line {number}: Redis takes its users from the aclfile instead of this file; import the aclfile, or the \
                 output of `redis-cli ACL LIST`"
            ),
            (b"include", _) => bail!(
                "line {number}: the included file can change users and passwords; import the output of `redis-cli ACL \
                 LIST`, or replace the line with the contents of the included file"
            ),
            (b"noauth" | b"noperm" | b"wrongpass", _) => {
                bail!("line {number}: Redis has refused ACL LIST; set REDISCLI_AUTH to the password of an admin")
            }
            (b"rename-command", [command, _]) => {
                definitions.hidden_commands.insert(command.to_ascii_lowercase());
            }
            (b"rename-command", _) => {
                bail!("line {number}: expected a command and its new name or \"\" after rename-command")
            }
            (b"acl-pubsub-default", [value]) => {
                definitions.has_all_channels_by_default = value.eq_ignore_ascii_case(b"allchannels");
            }
            // Ignoring the rest of a wrapped line could drop a user's restrictions.
            (directive, _) => ensure!(
                is_other_directive(directive),
                "line {number}: expected a directive of redis.conf or a user line; if a long line was wrapped, join it"
            ),
        }
    }

    if names.contains(DEFAULT_USER.as_bytes()) {
        definitions.ignores_requirepass = requirepass.is_some();
    } else {
        definitions.users.extend(requirepass);
    }
    Ok(definitions)
}

/// Splits a line into words. `is_configuration` is true if the file is known to be redis.conf.
fn split(line: &[u8], is_configuration: bool) -> anyhow::Result<Vec<Vec<u8>>> {
    const UNBALANCED: &str = "the quotes are unbalanced";
    let unquoted_words = inline::words(line);

    if line[0].is_ascii_digit() {
        return match &unquoted_words.context(UNBALANCED)?[..] {
            [index, entry] if index.ends_with(b")") && entry.starts_with(b"user ") => Ok(literal_words(entry)),
            _ => bail!("expected a line of ACL LIST, such as: 1) \"user default on ...\""),
        };
    }

    // No rule starts with a quote, so a line with such a word cannot be from an ACL file.
    let words = literal_words(line);
    if is_configuration || words.iter().any(|word| matches!(word[0], b'"' | b'\'')) {
        return unquoted_words.context(UNBALANCED);
    }

    ensure!(
        unquoted_words.is_none_or(|unquoted_words| unquoted_words == words),
        "the quotes would be removed in redis.conf, but kept in an ACL file; import the output of `redis-cli ACL LIST`"
    );
    Ok(words)
}

/// Splits text at whitespace, without interpreting quotes.
pub(super) fn literal_words(text: &[u8]) -> Vec<Vec<u8>> {
    text.split(u8::is_ascii_whitespace).filter(|word| !word.is_empty()).map(<[u8]>::to_vec).collect()
}

/// Returns whether a word can be the name of a setting, as opposed to an ACL rule.
fn is_other_directive(word: &[u8]) -> bool {
    let is_name = word.first().is_some_and(u8::is_ascii_alphabetic)
        && word.iter().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(byte));
    is_name && !matches!(word, b"off" | b"nocommands") && !word.starts_with(b"reset")
}

/// Returns the user that `requirepass` defines.
fn default_user(number: usize, password: &[u8]) -> UserLine {
    let mut rules = literal_words(b"on ~* &* +@all");
    rules.push([b">", password].concat());
    UserLine { number, name: DEFAULT_USER.into(), rules }
}
