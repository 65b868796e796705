//! Confines the changes of a forwarded request to the term in which it was forwarded.
//!
//! The sender gives up a request when the leader changes, and its client may then make a newer change. The term belongs to the
//! task that serves the request, so no caller has to pass it on. Every proposal that changes replicated entries or members
//! reads it here, and Raft checks it when it appends the entry.

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;

use futures_util::future::BoxFuture;

use crate::cluster::Cluster;

/// A term in which no member leads. A request that lacks a term counts as forwarded in this one, so its changes never start.
pub const EXPIRED_TERM: u64 = 0;

/// The term in which the current request was forwarded.
#[derive(Clone, Copy)]
struct ForwardedTerm {
    /// The address of the [`Cluster`] that the term belongs to. A node's request can also reach other Raft groups.
    group: usize,
    term: u64,
}

tokio::task_local! {
    static FORWARDED: ForwardedTerm;
}

impl Cluster {
    /// Runs `request`, which was forwarded in `term` if there is one. This Raft group refuses its changes in any later term.
    pub fn confine<F: Future>(&self, term: Option<u64>, mut request: Pin<&mut F>) -> impl Future<Output = F::Output> {
        let forwarded = term.map(|term| ForwardedTerm { group: self.identity(), term });
        poll_fn(move |context| match forwarded {
            Some(forwarded) => FORWARDED.sync_scope(forwarded, || request.as_mut().poll(context)),
            None => request.as_mut().poll(context),
        })
    }

    /// Returns a future that can run `work` in another task, and keeps it confined like the current request.
    pub fn delegate<T>(self: &Arc<Self>, work: impl Future<Output = T> + Send + 'static) -> BoxFuture<'static, T> {
        let cluster = Arc::clone(self);
        let term = self.forwarded_term();
        Box::pin(async move { cluster.confine(term, pin!(work)).await })
    }

    /// Returns the term in which the current request was forwarded to this Raft group.
    pub fn forwarded_term(&self) -> Option<u64> {
        let forwarded = FORWARDED.try_with(|forwarded| *forwarded).ok()?;
        (forwarded.group == self.identity()).then_some(forwarded.term)
    }

    /// Returns whether this member knows a later term than the one in which the current request was forwarded.
    pub fn has_forwarded_term_ended(&self) -> bool {
        self.forwarded_term().is_some_and(|term| term < self.term())
    }

    /// Returns the only term whose leader may append the current request's change, or `None` if any leader may. The sender's term
    /// can be ahead of this member's.
    pub(crate) fn required_term(&self) -> Option<u64> {
        self.forwarded_term().map(|term| term.min(self.term()))
    }

    fn identity(&self) -> usize {
        std::ptr::from_ref(self).addr()
    }
}
