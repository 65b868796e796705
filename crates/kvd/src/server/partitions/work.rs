//! Work: what a node has done in a group or on another node, and its answer. On the same node it is a call; to another one it
//! goes as CBOR. Owns the list of its kinds.

use std::io;
use std::net::SocketAddr;

use kvd_atomic::Footprint;
use kvd_wire::rest::problem::Problem;
use minicbor::{Decode, Encode};
use tokio::time::Instant;

use super::router::Sessions;
use super::{across, questions};
use crate::server::door::{Known, Principal};
use crate::server::resp;
use crate::server::rest::routed;
use crate::server::shared::Shared;
use crate::tokens::Hash;

/// Tells the types of work apart. A number is never used for another one.
#[derive(Clone, Copy, Debug, Encode, Decode)]
#[cbor(index_only)]
pub(in crate::server) enum Kind {
    #[n(0)]
    Report,
    #[n(1)]
    IsMember,
    #[n(2)]
    CatchUp,
    #[n(3)]
    Figures,
    #[n(4)]
    NewSnapshot,
    #[n(5)]
    Step,
    #[n(30)]
    InPart,
    #[n(20)]
    RespUnit,
    #[n(21)]
    RespScripts,
    #[n(22)]
    RespChanges,
    #[n(10)]
    Forwarded,
    #[n(11)]
    Page,
    #[n(12)]
    Bind,
    #[n(13)]
    End,
    #[n(14)]
    Sets,
    #[n(15)]
    OpenExport,
    #[n(16)]
    Records,
    #[n(17)]
    HoldExport,
    #[n(18)]
    Newest,
    #[n(19)]
    Commits,
}

impl Kind {
    /// Does what `then` does with the type of this kind.
    pub(super) async fn dispatch(self, then: impl Then) -> io::Result<Vec<u8>> {
        match self {
            Kind::Report => then.with::<questions::NextReport>().await,
            Kind::IsMember => then.with::<questions::IsMember>().await,
            Kind::CatchUp => then.with::<questions::CatchUp>().await,
            Kind::Figures => then.with::<questions::Figures>().await,
            Kind::NewSnapshot => then.with::<questions::NewSnapshot>().await,
            Kind::Step => then.with::<across::Step>().await,
            Kind::InPart => then.with::<routed::InPart>().await,
            Kind::RespUnit => then.with::<resp::Unit>().await,
            Kind::RespScripts => then.with::<resp::ScriptOrder>().await,
            Kind::RespChanges => then.with::<resp::NextChanges>().await,
            Kind::Forwarded => then.with::<routed::Forwarded>().await,
            Kind::Page => then.with::<routed::Page>().await,
            Kind::Bind => then.with::<routed::Bind>().await,
            Kind::End => then.with::<routed::End>().await,
            Kind::Sets => then.with::<routed::Sets>().await,
            Kind::OpenExport => then.with::<routed::OpenExport>().await,
            Kind::Records => then.with::<routed::Records>().await,
            Kind::HoldExport => then.with::<routed::HoldExport>().await,
            Kind::Newest => then.with::<routed::Newest>().await,
            Kind::Commits => then.with::<routed::Commits>().await,
        }
    }
}

/// What is done with work that has arrived, once its type is known.
pub(super) trait Then {
    async fn with<W: Work>(self) -> io::Result<Vec<u8>>;
}

/// What work needs of the member that does it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::server) enum Needs {
    /// The leader. It does not hand its lead over meanwhile.
    Leader,
    /// The same to open a transaction. That waits while a hand-over waits for the open ones to end.
    LeaderForLong,
    /// The same for a walk over keys. It begins when the writes across partitions that are there have ended.
    LeaderAfterHolds,
    /// The leader, which may hand its lead over meanwhile: the work is admitted for each commit.
    Reign,
    /// Any member: this node's own, else the leader.
    Any,
}

/// A type of work.
pub(in crate::server) trait Work: Encode<()> + for<'b> Decode<'b, ()> + 'static {
    const KIND: Kind;

    /// Its answer.
    type Done: Encode<()> + for<'b> Decode<'b, ()>;

    fn needs(&self) -> Needs {
        Needs::Leader
    }

    /// The keys that no write across partitions may hold while it runs at a leader.
    fn footprint(&self) -> Footprint {
        Footprint::NONE
    }

    /// Whether it may be sent again when its answer was lost.
    fn is_repeatable(&self) -> bool {
        true
    }

    /// Whether it changes nothing and may have a large response. It then runs again if there is no memory for that response.
    fn is_read(&self) -> bool {
        false
    }

    /// Whether it is a write that asks for the memory of its response first, and changes nothing if that is refused.
    fn asks_for_admission(&self) -> bool {
        false
    }

    /// Does it with the sessions of a replica, or of the node itself. None if this member has lost the lead and nothing was done:
    /// then the next leader is asked.
    async fn run(&self, sessions: &Sessions) -> Option<Self::Done>;
}

/// The client that work is done for. The node that does it looks the token up again.
#[derive(Clone, Debug, Encode, Decode)]
pub(in crate::server) enum Who {
    #[n(0)]
    Anyone,
    #[n(1)]
    Owner,
    #[n(2)]
    Stranger,
    #[n(3)]
    Known(#[cbor(n(0), with = "minicbor::bytes")] Hash, #[n(1)] Option<SocketAddr>),
}

impl Who {
    pub(in crate::server) fn of(principal: &Principal) -> Who {
        match principal {
            Principal::Anyone => Who::Anyone,
            Principal::Owner => Who::Owner,
            Principal::Stranger => Who::Stranger,
            Principal::Known(Known { token, address }) => Who::Known(token.hash, *address),
        }
    }

    /// The client with the rights that it has on this node: a stranger if its token is not known here.
    pub(in crate::server) fn principal(&self, sessions: &Sessions) -> Principal {
        let shared: &Shared = &sessions.shared;
        shared.gate.read(&sessions.gate, |gate, _| match self {
            Who::Owner => Principal::Owner,
            Who::Anyone | Who::Known(..) if !gate.asks() => Principal::Anyone,
            Who::Known(hash, address) => match gate.again(hash, Instant::now()) {
                Some(admitted) => Principal::Known(Known { token: admitted.token, address: *address }),
                None => Principal::Stranger,
            },
            Who::Anyone | Who::Stranger => Principal::Stranger,
        })
    }

    /// For a part of a request whose rights another node has judged. That node may have missed that the token was revoked.
    ///
    /// # Errors
    /// This node does not know the token.
    pub(in crate::server) fn check(&self, sessions: &Sessions) -> Result<(), Problem> {
        if matches!(self.principal(sessions), Principal::Stranger) { Err(Problem::wrong_token()) } else { Ok(()) }
    }
}
