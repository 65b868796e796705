//! The audit log. Each line says who has requested which action, and what the action applies to.

use std::borrow::Cow;
use std::fmt::{self, Display};

use kvd_types::Databases;
use tracing::info;

/// The log target of audit lines, which are written at every log level.
pub const AUDIT: &str = "audit";

/// A longer name is cut off.
const NAME_BYTES_MAX: usize = 200;

/// Once a list has this length, its remaining items are only counted.
const LIST_BYTES_MAX: usize = 1024;

/// The subject of an audited action, such as `prefix 'user:' in database 0`. It never contains a value or a secret. Text from a
/// client is quoted, escaped and bounded, so it cannot pass for another part of the line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AuditSubject(Cow<'static, str>);

impl AuditSubject {
    /// The server that writes the line.
    pub const SERVER: AuditSubject = AuditSubject(Cow::Borrowed("this server"));
    pub const STORE: AuditSubject = AuditSubject(Cow::Borrowed("the store"));
    pub const SCRIPTS: AuditSubject = AuditSubject(Cow::Borrowed("all scripts"));
    pub const LIBRARIES: AuditSubject = AuditSubject(Cow::Borrowed("all libraries"));

    pub fn fixed(text: &'static str) -> AuditSubject {
        AuditSubject(text.into())
    }

    /// Returns a subject such as `member 3`.
    pub fn numbered(noun: &'static str, number: impl Into<i128>) -> AuditSubject {
        AuditSubject(format!("{noun} {}", number.into()).into())
    }

    /// Returns a subject such as `token 'ops'`.
    pub fn named(noun: &'static str, name: impl AsRef<[u8]>) -> AuditSubject {
        let name = name.as_ref();
        let shown = &name[..name.len().min(NAME_BYTES_MAX)];
        let ellipsis = if shown.len() < name.len() { "..." } else { "" };

        // Letters of all scripts stay readable, so that an operator can search for the name.
        let mut text = String::new();
        for chunk in shown.utf8_chunks() {
            for character in chunk.valid().chars() {
                if character.is_alphanumeric() {
                    text.push(character);
                } else {
                    text.extend(character.encode_utf8(&mut [0; 4]).as_bytes().escape_ascii().map(char::from));
                }
            }
            text.extend(chunk.invalid().escape_ascii().map(char::from));
        }
        AuditSubject(format!("{noun} '{text}'{ellipsis}").into())
    }

    /// Returns a subject for something whose name is in a body or a payload that is invalid, or was rejected unread.
    pub fn unread(plural_noun: &'static str) -> AuditSubject {
        AuditSubject(format!("unread {plural_noun}").into())
    }

    pub fn databases(databases: Databases) -> AuditSubject {
        if databases == Databases::ALL {
            return AuditSubject::fixed("all databases");
        }
        AuditSubject::list(databases.iter().map(|database| AuditSubject::numbered("database", database.number())))
    }

    /// Separates subjects with commas.
    pub fn list(subjects: impl IntoIterator<Item = AuditSubject>) -> AuditSubject {
        let mut subjects = subjects.into_iter();
        let Some(first) = subjects.next() else { return AuditSubject::fixed("nothing") };

        let mut text = first.0.into_owned();
        while text.len() < LIST_BYTES_MAX
            && let Some(next) = subjects.next()
        {
            text.extend([", ", &next.0]);
        }

        let omitted = subjects.count();
        if omitted > 0 {
            text += &format!(" and {omitted} more");
        }
        AuditSubject(text.into())
    }

    /// Appends `link` and another subject, as in `client 5 of member 3`.
    #[must_use]
    pub fn join(self, link: &'static str, other: &AuditSubject) -> AuditSubject {
        AuditSubject(format!("{self} {link} {other}").into())
    }
}

impl Display for AuditSubject {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.0)
    }
}

/// Writes an audit line. `token` and `address` identify the client.
pub(crate) fn log(token: &str, address: &str, action: &str, subject: &AuditSubject, is_allowed: bool) {
    let outcome = if is_allowed { "allowed" } else { "refused" };
    info!(target: AUDIT, token, address, action, outcome, subject = &*subject.0);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_escaped() {
        let subject = AuditSubject::named("prefix", b"a' \"\n\x1b\xff\\");
        assert_eq!(subject.to_string(), r#"prefix 'a\' \"\n\x1b\xff\\'"#);

        let subject = AuditSubject::named("prefix", "ключ/\u{202e}");
        assert_eq!(subject.to_string(), r"prefix 'ключ/\xe2\x80\xae'");
    }

    #[test]
    fn names_and_lists_are_bounded() {
        let long = AuditSubject::named("library", [b'a'; 10_000]);
        assert_eq!(long.to_string(), format!("library '{}'...", "a".repeat(NAME_BYTES_MAX)));

        let list = AuditSubject::list(vec![long; 1_000]).to_string();
        assert!(list.len() < 2 * LIST_BYTES_MAX && list.ends_with("'... and 995 more"), "{list}");
    }
}
