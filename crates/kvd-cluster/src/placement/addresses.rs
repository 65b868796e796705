//! The addresses at which clients reach the members. They are replicated beside the tokens, under names that no token can have.
//! Their format is opaque to this crate.

use tokio::sync::watch;

use crate::cluster::Cluster;
use crate::protocol::control::Tokens;

const NAME_PREFIX: &str = "addresses:";

/// Makes each line a comment in the format of token files, so that older versions ignore it.
const COMMENT: char = '#';

/// Returns the replicated change that sets the client addresses of the member at `peer_address`.
pub fn addresses_change(peer_address: &str, text: &str) -> Tokens {
    let comments = text.split_inclusive('\n').map(|line| format!("{COMMENT}{line}"));
    Tokens::from([(format!("{NAME_PREFIX}{peer_address}"), Some(comments.collect()))])
}

impl Cluster {
    /// Returns the text that the member at `peer_address` last published with [`addresses_change`].
    pub fn client_addresses(&self, peer_address: &str) -> Option<String> {
        let comments = self.applier.token(&format!("{NAME_PREFIX}{peer_address}"))?;
        comments.split_inclusive('\n').map(|line| line.strip_prefix(COMMENT)).collect()
    }

    /// Returns a receiver that is notified whenever the client addresses of a member may have changed.
    pub fn watch_client_addresses(&self) -> watch::Receiver<Tokens> {
        self.applier.watch_tokens()
    }
}
