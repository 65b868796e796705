//! Script caching across nodes. A node caches the scripts that its own clients send, and passes the source to a leader
//! that lacks it. SCRIPT FLUSH and SCRIPT KILL are broadcast to all nodes.

use std::collections::BTreeSet;
use std::sync::Arc;

use kvd_resp::commands::CommandSpec;
use kvd_resp::error::{NOT_BUSY, RespError};
use kvd_resp::parse::{Request, Requests};
use kvd_script::Script;
use minicbor::bytes::ByteVec;
use minicbor::{Decode, Encode};

use crate::server::authorize;
use crate::server::partitions::{Kind, Rpc, RpcTarget, Sessions};
use crate::server::resp::Scripts;
use crate::server::resp::connection::Connection;

/// A script command that is broadcast to all nodes. The client's node has already authorized it.
#[derive(Clone, Copy, PartialEq, Eq, Encode, Decode)]
#[cfg_attr(test, derive(Debug))]
#[cbor(index_only)]
pub(in crate::server) enum ScriptCommand {
    #[n(0)]
    Flush,
    #[n(1)]
    Kill,
}

impl Rpc for ScriptCommand {
    const KIND: Kind = Kind::RespScripts;
    /// Whether the command had any effect.
    type Response = bool;

    fn needs(&self) -> RpcTarget {
        RpcTarget::Any
    }

    async fn run(&self, sessions: &Sessions) -> Option<bool> {
        if *self == ScriptCommand::Flush {
            sessions.shared.scripts.flush();
        }
        Some(*self == ScriptCommand::Flush || sessions.shared.threads.kill())
    }
}

/// Returns the SHA-1 argument if the request is an EVALSHA.
pub(super) fn digest<'r>(request: &Request<'r>) -> Option<&'r [u8]> {
    let is_named = |name: &[u8]| request.get(0).eq_ignore_ascii_case(name);
    (is_named(b"evalsha") || is_named(b"evalsha_ro")).then(|| request.from(1).next())?
}

/// Returns the source of each cached script that these requests refer to.
pub(super) fn texts(known: &Scripts, requests: &Requests) -> Vec<ByteVec> {
    let digests: BTreeSet<_> = requests.iter().filter_map(|request| digest(&request)).collect();
    digests.into_iter().filter_map(|digest| known.get(digest)).map(|script| script.text().to_vec().into()).collect()
}

/// Caches scripts received from another node. Fails if this version rejects one of them.
pub(super) fn adopt(known: &Scripts, texts: &[ByteVec]) -> Result<(), String> {
    texts.iter().try_for_each(|text| known.add(&Arc::new(Script::new(text)?), false))
}

impl Connection<'_> {
    /// Caches the script contained in a request, if any. Fails if the client is not authorized or the script is
    /// invalid.
    pub(super) fn cache_script_of(&self, record: &CommandSpec, request: &Request<'_>) -> Result<(), RespError> {
        match record.name {
            "eval" | "eval_ro" => self.cache_script(request.get(1), false).map(drop),
            "script|load" => self.cache_script(request.get(2), true).map(drop),
            _ => Ok(()),
        }
    }

    /// Executes SCRIPT EXISTS.
    pub(super) fn script_exists(&mut self, digests: &[&[u8]]) -> Result<(), RespError> {
        self.authorize(&authorize::Permission::Transaction)?;
        self.output.array(digests.len());
        digests.iter().for_each(|digest| self.output.integer(self.session.shared.scripts.has(digest).into()));
        Ok(())
    }

    /// Broadcasts SCRIPT FLUSH or SCRIPT KILL to all nodes.
    pub(super) async fn order(&mut self, order: ScriptCommand) -> Result<(), RespError> {
        let name = if order == ScriptCommand::Flush { "script flush" } else { "script kill" };
        self.authorize(&authorize::Permission::Control(name))?;
        let (nodes, answers) =
            (self.router().node().addresses().len(), self.router().execute_on_all_nodes(&order).await);
        if answers.len() < nodes {
            let (name, reached) = (name.to_ascii_uppercase(), answers.len());
            return Err(
                format!("ERR {name} reached only {reached} of {nodes} nodes; the others did not respond").into()
            );
        }
        if !answers.iter().any(|(_, has_done)| *has_done) {
            return Err(NOT_BUSY.into());
        }
        self.ok();
        Ok(())
    }
}
