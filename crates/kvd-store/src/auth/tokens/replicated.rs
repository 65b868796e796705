//! Merges a member's token file with the token changes replicated through the cluster. Replicated changes take
//! precedence by token name, so a revoked token stays revoked even if a member's file still lists it.

use std::sync::Arc;

use kvd_cluster::{EntryKind, ReplicatedEntries};
use tracing::error;

use super::file::{parse_tokens, to_text};
use super::{Token, Tokens};

/// The first line of an imported token's replicated text. It is a comment because older members reject unknown fields.
/// Restrictions must be fields instead, so that an older member ignores the whole token.
const IMPORTED: &str = "# imported\n";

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

/// Returns the change to replicate in order to create `tokens`.
pub fn created(tokens: &[Token]) -> ReplicatedEntries {
    tokens.iter().flat_map(|token| EntryKind::Token(&token.name).encode(Some(&replicated_text(token)))).collect()
}

fn replicated_text(token: &Token) -> String {
    let text = to_text([&Token { is_imported: false, ..token.clone() }]);
    if token.is_imported { format!("{IMPORTED}{text}") } else { text }
}

/// Returns the change to replicate in order to revoke the token `name`.
pub fn revoked(name: &str) -> ReplicatedEntries {
    EntryKind::Token(name).encode(None)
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

        let mut entries = revoked("a");
        assert_eq!(in_force(&entries), "b2");

        entries.extend(created(&[token("a", 3), token("c", 4)]));
        assert_eq!(in_force(&entries), "a3 b2 c4");

        entries.extend(revoked("c"));
        entries.extend(revoked("b"));
        assert_eq!(in_force(&entries), "a3");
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
