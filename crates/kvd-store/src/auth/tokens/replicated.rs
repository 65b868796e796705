//! Merges a member's token file with the token changes replicated through the cluster. Replicated changes take
//! precedence by token name, so a revoked token stays revoked even if a member's file still lists it.
//!
//! A revocation also records the token's fingerprint, so that a restore or an import can recognize the token later.

use std::sync::Arc;

use kvd_cluster::{EntryKind, ReplicatedEntries};
use kvd_rest::authorization::REVOKED;
use tracing::error;

use super::file::{check_name, parse_tokens, to_text};
use super::secret::{Hash, hash_secret};
use super::{Token, Tokens};

/// The first line of an imported token's replicated text. A new restriction must be a field instead of such a
/// comment, so that a member of the previous release ignores the whole token.
const IMPORTED: &str = "# imported\n";

/// The number of revocations that are recorded for one name. A further one displaces the oldest.
const REVOCATIONS_MAX: usize = 64;

/// The length of each hash in a fingerprint.
const FINGERPRINT_BYTES: usize = 8;

impl Tokens {
    /// Returns the effective tokens: those in this file, overridden by the replicated `entries`.
    pub(crate) fn effective(&self, entries: &ReplicatedEntries) -> Tokens {
        let mut tokens = self.clone();
        tokens.0.retain(|_, token| !entries.contains_key(&token.name));
        for text in entries.values().flatten() {
            let is_imported = text.starts_with(IMPORTED);
            let entry = |token: Token| (token.hash, Arc::new(Token { is_imported, ..token }));
            match parse_tokens(text) {
                Ok(created) => tokens.0.extend(created.into_iter().map(entry)),
                Err(why) => error!("ignoring a cluster token that this version cannot parse: {why:#}"),
            }
        }
        tokens
    }
}

/// Returns whether the cluster has ever created or revoked a token. A revoked token counts, so that no revocation can turn
/// authentication off.
pub fn has_tokens(entries: &ReplicatedEntries) -> bool {
    entries.keys().any(|name| check_name(name).is_ok())
}

/// Returns the change to replicate in order to create `tokens`.
pub fn created(tokens: &[Token]) -> ReplicatedEntries {
    tokens.iter().flat_map(|token| EntryKind::Token(&token.name).encode(Some(&replicated_text(token)))).collect()
}

fn replicated_text(token: &Token) -> String {
    let text = to_text([&Token { is_imported: false, ..token.clone() }]);
    if token.is_imported { format!("{IMPORTED}{text}") } else { text }
}

/// Returns the change to replicate in order to revoke `token`, given the current `entries`.
pub(crate) fn revoked(token: &Token, entries: &ReplicatedEntries) -> ReplicatedEntries {
    let mut fingerprints = revocations(&token.name, entries);
    fingerprints.insert(0, fingerprint(token));
    fingerprints.truncate(REVOCATIONS_MAX);

    let mut changes = EntryKind::Token(&token.name).encode(None);
    changes.extend(EntryKind::Revocations(&token.name).encode(Some(&fingerprints.join(" "))));
    changes
}

/// Returns whether a token with the same name, secret and permissions has been revoked.
pub(crate) fn was_revoked(token: &Token, entries: &ReplicatedEntries) -> bool {
    revocations(&token.name, entries).contains(&fingerprint(token))
}

/// Returns the lines of a token listing that describe the recorded revocations.
pub(crate) fn revocation_lines(entries: &ReplicatedEntries) -> String {
    let mut lines = String::new();
    for (name, text) in entries {
        let fingerprints = revocations(name, entries);
        // Version 0.6 and its predecessors recorded only the name.
        if text.is_none() && fingerprints.is_empty() && check_name(name).is_ok() {
            lines += &format!("{REVOKED}{name}\n");
        }
        for (secret_hash, _) in fingerprints.iter().filter_map(|fingerprint| fingerprint.split_once(':')) {
            lines += &format!("{REVOKED}{name} {secret_hash}\n");
        }
    }
    lines
}

/// Returns the fingerprints of the revoked tokens that had this name, newest first.
fn revocations(name: &str, entries: &ReplicatedEntries) -> Vec<String> {
    let text = EntryKind::Revocations(name).decode(entries).unwrap_or_default();
    text.split_whitespace().map(str::to_owned).collect()
}

/// Returns the first digits of the hashes of a token's secret and of its whole definition, separated by a colon.
fn fingerprint(token: &Token) -> String {
    let digits = |hash: &Hash| hash[..FINGERPRINT_BYTES].iter().map(|byte| format!("{byte:02x}")).collect::<String>();
    let definition_hash = hash_secret(to_text([token]).as_bytes());
    format!("{}:{}", digits(&token.hash), digits(&definition_hash))
}

#[cfg(test)]
mod tests {
    use kvd_rest::body::Restrictions;
    use kvd_types::Grant;

    use super::*;

    #[test]
    fn replicated_changes_override_the_token_file() {
        let token = |name: &str, hash| Token::new(name.to_owned(), [hash; 32], Grant::all(), None);
        let file = Tokens([token("a", 1), token("b", 2)].map(|token| (token.hash, Arc::new(token))).into());
        let in_force = |entries: &ReplicatedEntries| {
            let tokens = file.effective(entries);
            let mut labels: Vec<_> = tokens.all().map(|token| format!("{}{}", token.name, token.hash[0])).collect();
            labels.sort();
            labels.join(" ")
        };

        let mut entries = revoked(&token("a", 1), &ReplicatedEntries::new());
        assert_eq!(in_force(&entries), "b2");

        entries.extend(created(&[token("a", 3), token("c", 4)]));
        assert_eq!(in_force(&entries), "a3 b2 c4");

        entries.extend(revoked(&token("c", 4), &entries));
        entries.extend(revoked(&token("b", 2), &entries));
        assert_eq!(in_force(&entries), "a3");
    }

    #[test]
    fn the_newest_revocations_of_a_name_outlast_its_reuse() {
        let token = |hash| Token::new("a".to_owned(), [hash; 32], Grant::all(), None);
        let mut entries = ReplicatedEntries::new();
        for hash in 0..=REVOCATIONS_MAX as u8 {
            entries.extend(revoked(&token(hash), &entries));
            entries.extend(created(&[token(hash + 1)]));
        }

        assert!(was_revoked(&token(1), &entries));
        assert!(!was_revoked(&token(0), &entries));
        assert!(!was_revoked(&Token { grant: Grant::default(), ..token(1) }, &entries));
        assert_eq!(revocation_lines(&entries).lines().last(), Some("# revoked a 0101010101010101"));
    }

    #[test]
    fn a_revocation_without_a_fingerprint_is_listed_by_name() {
        let mut entries = EntryKind::Token("old").encode(None);
        entries.extend(EntryKind::AccessMode.encode(None));

        assert_eq!(revocation_lines(&entries), "# revoked old\n");
    }

    #[test]
    fn restrictions_are_fields_and_a_token_with_an_unknown_field_is_ignored() {
        let grant = Grant { writes: vec![Vec::new()], ..Grant::default() };
        let token = Token::restricted("a".to_owned(), [1; 32], grant, Restrictions::new(true, None, None), None);
        let text = replicated_text(&token);
        assert!(text.lines().any(|line| line == "no_clear = true"), "{text}");

        let file = Tokens([(token.hash, Arc::new(token))].into());
        let entries = ReplicatedEntries::from([("a".to_owned(), Some(text.replace("no_clear", "unknown")))]);
        assert_eq!(file.effective(&entries).all().count(), 0);
    }

    #[test]
    fn the_import_mark_is_replicated_without_a_new_field() {
        let unmarked = Token::new("a".to_owned(), [1; 32], Grant::all(), None);
        let imported = Token { is_imported: true, ..unmarked.clone() };
        let entries = created(std::slice::from_ref(&imported));

        assert_eq!(parse_tokens(entries["a"].as_ref().unwrap()).unwrap(), [unmarked]);
        assert_eq!(**Tokens::default().effective(&entries).named("a").unwrap(), imported);
    }
}
