//! The tokens that clients come in by, as others ask for them and change them. Only those of a cluster are changed here: a server
//! by itself goes by its file.

use std::rc::Rc;

use kvd_cluster::Tokens as Agreed;
use kvd_wire::rest::problem::Problem;
use kvd_wire::text::decode_utf8;

use super::member::Member;
use super::partitions::Router;
use super::shared::Shared;
use crate::tokens::{Token, Tokens, created, parse, revoked, to_text};

/// All that count, as tokens.toml has them.
pub(super) fn list(shared: &Shared) -> String {
    to_text(shared.gate.newest().tokens().into_iter().flat_map(Tokens::all))
}

/// Lets those in that a text has, in the form of tokens.toml.
///
/// # Errors
/// There is a mistake in it, or a name is taken; this server is in no cluster, or nobody leads.
pub(super) async fn create(shared: &Shared, router: &Rc<Router>, text: &[u8]) -> Result<(), Problem> {
    let member = member(shared)?;
    let text = decode_utf8(text).map_err(|error| Problem::bad_configuration(error.to_string()))?;
    let tokens = parse(&text).map_err(|error| Problem::bad_configuration(format!("{error:#}")))?;
    let gate = shared.gate.newest();
    if !gate.asks() {
        let why = "this cluster asks for no tokens: have all members do so by security.tokens";
        return Err(Problem::members_unchanged(why.to_owned()));
    }
    if let Some(token) = tokens.iter().find(|token| gate.has_name(token.name.as_bytes())) {
        return Err(Problem::bad_configuration(format!("there is a token {} already", token.name)));
    }
    change(shared, member, router, created(&tokens)).await
}

/// Lets one in no more.
///
/// # Errors
/// There is none of this name, or no other; or as above.
pub(super) async fn revoke(shared: &Shared, router: &Rc<Router>, name: &str) -> Result<(), Problem> {
    let member = member(shared)?;
    let gate = shared.gate.newest();
    let named = |token: &Token| token.name == name;
    let tokens = || gate.tokens().into_iter().flat_map(Tokens::all);
    if !tokens().any(named) {
        return Err(Problem::bad_configuration(format!("there is no token {name}")));
    }
    if tokens().all(named) {
        return Err(Problem::bad_configuration(format!(
            "{name} is the only token, and without one nobody could come in"
        )));
    }
    change(shared, member, router, revoked(name)).await
}

/// With partitions every node judges clients, and not only the leader.
async fn change(shared: &Shared, member: &Member, router: &Rc<Router>, tokens: Agreed) -> Result<(), Problem> {
    member.change_tokens(tokens).await?;
    if shared.node().is_some() {
        router.let_nodes_catch_up().await;
    }
    Ok(())
}

fn member(shared: &Shared) -> Result<&Member, Problem> {
    let why = "this server is in no cluster: `kvd token` changes the file with its tokens";
    shared.member().ok_or_else(|| Problem::members_unchanged(why.to_owned()))
}
