//! Changes on which all members agree: the members, the leader, the tokens, and the places of replicas.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use openraft::{ChangeMembers, RaftMetrics};

use crate::cluster::{Cluster, Refused, refused, sent_to};
use crate::joining::ask_leader;
use crate::layout::Layout;
use crate::note::{LEVEL, Note, Peer, TOKENS_LEVEL, Tokens};
use crate::peers::Kind;
use crate::types::{Proposal, Types};
use crate::wire::{Answered, Enter, Question};

/// How long a new member may take for the log since the snapshot that it has.
const CATCH_UP: Duration = Duration::from_secs(30);

/// How long the next leader may take for the entries that it lacks.
const TRANSFER_PATIENCE: Duration = Duration::from_secs(2);

impl Cluster {
    /// A number for a new member, which is that of an entry.
    pub(crate) async fn name(&self) -> Result<u64, Refused> {
        let named = self.raft.client_write(Proposal::new(Note::Named.entry([]), None)).await;
        named.map(|named| named.log_id.index()).map_err(|error| refused(&error))
    }

    /// Waits until this member is one of those that vote, which the others are asked for. `peer` is where they reach it.
    ///
    /// # Errors
    /// None of them was reached, or none leads.
    pub async fn enter(&self, peer: Peer, members: &[String]) -> io::Result<()> {
        let known = self.helm.known().1.members;
        if known.votes(self.id()) && known.peer(self.id()) == Some(&peer) {
            return Ok(());
        }
        let members: Vec<String> = known.addresses().chain(members.iter().cloned()).collect();
        let question = Question::Enter(Enter { id: self.id(), peer, level: LEVEL });
        match ask_leader(&self.peers, &members, &question).await?.1 {
            Answered::Done => Ok(()),
            other => Err(other.refused()),
        }
    }

    /// Has all members know this of tokens. The one that leads goes by it when this returns.
    ///
    /// # Errors
    /// [`Refused`]; [`Refused::Stopped`] where nobody knows whether it came to that.
    pub async fn change_tokens(&self, tokens: Tokens) -> Result<(), Refused> {
        match self.leader() {
            None => Err(Refused::NotLeading),
            Some((id, _)) if id == self.id() => self.decide_tokens(tokens).await,
            Some((id, leader)) => {
                let question = Question::Tokens(tokens);
                match self.peers.ask((id, &leader), Kind::Talk, &question, CATCH_UP).await {
                    Ok(Answered::Done) => Ok(()),
                    Ok(Answered::Elsewhere(_)) => Err(Refused::NotLeading),
                    Ok(other) => Err(Refused::Members(other.refused().to_string())),
                    Err(error) => Err(Refused::Stopped(error.to_string())),
                }
            }
        }
    }

    pub(crate) async fn decide_tokens(&self, tokens: Tokens) -> Result<(), Refused> {
        let mut others = self.members().into_iter().filter(|member| member.id != self.id());
        if let Some(old) = others.find(|member| self.peers.is_below(member.id, TOKENS_LEVEL)) {
            let (id, address) = (old.id, old.address);
            let why = format!("member {id} at {address} is of an older version, which knows no tokens of a cluster");
            return Err(Refused::Members(why));
        }
        self.decide(Note::Tokens(tokens)).await
    }

    async fn decide(&self, note: Note) -> Result<(), Refused> {
        self.raft.client_write(Proposal::new(note.entry([]), None)).await.map(drop).map_err(|error| refused(&error))
    }

    /// Where the replicas belong, if the members are the nodes of a store with partitions.
    pub fn layout(&self) -> Option<Arc<Layout>> {
        self.helm.layout()
    }

    /// Has the nodes agree on new places for the replicas.
    ///
    /// # Errors
    /// [`Refused`].
    pub async fn place(&self, places: Vec<Vec<u64>>) -> Result<(), Refused> {
        self.decide(Note::Places(places)).await
    }

    /// Has the nodes agree that this one gives its replicas away.
    ///
    /// # Errors
    /// [`Refused`].
    pub async fn let_leave(&self, id: u64) -> Result<(), Refused> {
        self.decide(Note::Leaves(id)).await
    }

    /// Whether the store's time stands for want of a grant. A time to live would then count from the past.
    pub fn lacks_time(&self) -> bool {
        self.helm.lacks_time()
    }

    /// Has the members grant time, and waits for that or for the end of this member's reign.
    pub async fn gets_time(&self) {
        self.helm.gets_time().await;
    }

    /// Whether this member votes, by what it has applied.
    pub fn votes(&self) -> bool {
        self.helm.members().votes(self.id())
    }

    /// Whether this is a member, or may become one by an entry that is not decided yet. Only the leader knows.
    ///
    /// # Errors
    /// [`Refused`].
    pub async fn has_member(&self, id: u64) -> Result<bool, Refused> {
        let reign = self.reign().ok_or(Refused::NotLeading)?;
        let is_listed = self.members().iter().any(|member| member.id == id) || self.helm.members().peer(id).is_some();
        self.reads().confirm().await?;
        if self.reign() == Some(reign) { Ok(is_listed) } else { Err(Refused::NotLeading) }
    }

    /// Takes a member in that has a snapshot of this one: first it gets the log, then it votes.
    ///
    /// # Errors
    /// [`Refused`].
    pub async fn add(&self, id: u64, peer: Peer) -> Result<(), Refused> {
        let address = peer.address.clone();
        let added = self.raft.add_learner(id, peer, false).await.map_err(|error| refused(&error))?;
        let at = added.log_id.index();
        let has_it = |metrics: &RaftMetrics<Types>| sent_to(metrics, id) >= Some(at);
        // A vote of a member that can't be reached would be missing for the majority at once.
        let is_over = |metrics: &RaftMetrics<Types>| {
            let members = &metrics.membership_config;
            let is_removed =
                members.log_id().as_ref().is_some_and(|since| since.index() > at) && members.get_node(&id).is_none();
            is_removed || !metrics.state.is_leader()
        };
        let wait = self.raft.wait(Some(CATCH_UP));
        let caught_up = wait.metrics(|metrics| has_it(metrics) || is_over(metrics), "a new member has the log").await;
        if caught_up.as_ref().is_ok_and(is_over) {
            // The new member asks again.
            return Err(Refused::NotLeading);
        }
        if caught_up.is_err() {
            if !self.helm.known().1.members.votes(id) {
                self.remove(id).await?;
            }
            return Err(Refused::Members(format!(
                "the member that leads can't reach the new one at {address}, or it is too slow to catch up"
            )));
        }
        let voters = ChangeMembers::AddVoterIds(BTreeSet::from([id]));
        self.raft.change_membership(voters, true).await.map(drop).map_err(|error| refused(&error))
    }

    /// Takes a member out.
    ///
    /// # Errors
    /// [`Refused`].
    pub async fn remove(&self, id: u64) -> Result<(), Refused> {
        let ids = BTreeSet::from([id]);
        let change = match self.helm.known().1.members.votes(id) {
            true => ChangeMembers::RemoveVoters(ids),
            false => ChangeMembers::RemoveNodes(ids),
        };
        self.raft.change_membership(change, false).await.map(drop).map_err(|error| refused(&error))
    }

    /// Has another member lead.
    ///
    /// # Errors
    /// [`Refused`].
    pub async fn transfer(&self, to: u64) -> Result<(), Refused> {
        self.has_all(|id| id == to).await?;
        self.raft.trigger().transfer_leader(to).await.map_err(|fatal| Refused::Stopped(fatal.to_string()))
    }

    /// Has any other member lead, if this one does and there is one. Returns whether one was asked to.
    pub async fn hand_over(&self) -> bool {
        if !self.leads() || self.helm.voters_count() == 1 {
            return false;
        }
        match self.has_all(|_| true).await {
            Ok(next) => self.raft.trigger().transfer_leader(next).await.is_ok(),
            Err(_) => false,
        }
    }

    /// Waits until one of these members has all entries, and returns its number. Without them it would not be elected, and
    /// meanwhile nobody would lead.
    async fn has_all(&self, is_meant: impl Fn(u64) -> bool + Send + Sync) -> Result<u64, Refused> {
        let finding = async {
            // One that it takes now: a member that has just started knows nothing of its own log before.
            let last = self.name().await?;
            let next = |metrics: &RaftMetrics<Types>| {
                let mut voters = metrics.membership_config.membership().voter_ids();
                voters.find(|id| *id != self.id() && is_meant(*id) && sent_to(metrics, *id) >= Some(last))
            };
            let found = self.raft.wait(None).metrics(|metrics| next(metrics).is_some(), "another member has all").await;
            found.ok().as_ref().and_then(next).ok_or_else(|| Refused::Stopped("it ends".to_owned()))
        };
        let found = tokio::time::timeout(TRANSFER_PATIENCE, finding).await;
        found.unwrap_or_else(|_| Err(Refused::Members("the next leader is gone, or far behind".to_owned())))
    }
}
