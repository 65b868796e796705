//! Merges a member's token file with the token changes replicated through the cluster. Replicated changes take
//! precedence by token name, so a revoked token stays revoked even if a member's file still lists it.

use std::sync::Arc;

use kvd_cluster::Tokens as Agreed;
use tracing::error;

use super::file::{parse_tokens, to_text};
use super::{Token, Tokens};

impl Tokens {
    /// Returns the effective tokens: those in this file, overridden by the replicated changes in `agreed`.
    pub(crate) fn effective(&self, agreed: &Agreed) -> Tokens {
        let mut tokens = self.clone();
        tokens.0.retain(|_, token| !agreed.contains_key(&token.name));
        for text in agreed.values().flatten() {
            match parse_tokens(text) {
                Ok(created) => tokens.0.extend(created.into_iter().map(|token| (token.hash, Arc::new(token)))),
                Err(why) => error!("ignoring a cluster token that this version cannot parse: {why:#}"),
            }
        }
        tokens
    }
}

/// Returns the change to replicate in order to create `tokens`.
pub fn created(tokens: &[Token]) -> Agreed {
    tokens.iter().map(|token| (token.name.clone(), Some(to_text([token])))).collect()
}

/// Returns the change to replicate in order to revoke the token `name`.
pub fn revoked(name: &str) -> Agreed {
    Agreed::from([(name.to_owned(), None)])
}

#[cfg(test)]
mod tests {
    use kvd_types::Grant;

    use super::*;

    #[test]
    fn replicated_changes_override_the_token_file() {
        let token = |name: &str, hash| Token::new(name.to_owned(), [hash; 32], Grant::all(), None);
        let file = Tokens([token("a", 1), token("b", 2)].map(|token| (token.hash, Arc::new(token))).into());
        let in_force = |agreed: &Agreed| {
            let tokens = file.effective(agreed);
            let mut labels: Vec<_> = tokens.all().map(|token| format!("{}{}", token.name, token.hash[0])).collect();
            labels.sort();
            labels.join(" ")
        };

        let mut agreed = revoked("a");
        assert_eq!(in_force(&agreed), "b2");

        agreed.extend(created(&[token("a", 3), token("c", 4)]));
        assert_eq!(in_force(&agreed), "a3 b2 c4");

        agreed.extend(revoked("c"));
        agreed.extend(revoked("b"));
        assert_eq!(in_force(&agreed), "a3");
    }
}
