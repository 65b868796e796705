//! The watch API, which delivers commits in order as they become visible. `change_feed` retains them.

use std::task::{Context, Poll};

use kvd_types::{Effect, Revision, ValueRef};

use crate::commit::change_feed::{Change, FeedCursor, NotRetained};
use crate::commit::recent_strings::WholeString;
use crate::commit::timelines::Timelines;
use crate::index::At;
use crate::store::Engine;

/// A cursor over the store's commits. A commit becomes available once [`Engine::flush`] has processed it.
///
/// On a store with a journal, a watch that is behind also depends on [`Engine::load_for_watches`].
pub struct Watch {
    engine: Engine,
    cursor: FeedCursor,
}

impl Watch {
    /// Returns the revision just before the next one that this watch will deliver.
    pub fn position(&self) -> Revision {
        Revision(self.cursor.next.0 - 1)
    }

    /// Returns how many bytes of commits the watch can fall behind without losing any, unless other stores of the pool displace
    /// them.
    pub fn kept_bytes_min(&self) -> u64 {
        self.engine.parts().changes.bytes_min()
    }

    /// See [`Engine::timeline_at`].
    pub fn timeline_at(&self, revision: Revision) -> Option<u32> {
        self.engine.timeline_at(revision)
    }

    /// See [`Engine::whole_string`].
    pub fn whole_string(&self, partial: &Effect<'_>, revision: Revision) -> Option<Effect<'static>> {
        self.engine.whole_string(partial, revision)
    }

    /// Returns the bytes that [`whole_string`](Watch::whole_string) allocates to join the pages of a string.
    pub fn joined_bytes(&self, partial: &Effect<'_>, revision: Revision) -> usize {
        match self.engine.result_of(partial, revision) {
            Some(WholeString::Paged(pages)) => pages.len(),
            Some(WholeString::Plain(..)) | None => 0,
        }
    }

    /// See [`Engine::resume_after_missing`].
    pub fn resume_after_missing(&self, revision: Revision) -> Revision {
        self.engine.resume_after_missing(revision)
    }

    /// Advances the watch past `revision`.
    pub fn advance_past(&mut self, revision: Revision) {
        self.cursor.next = self.cursor.next.max(Revision(revision.0 + 1));
    }

    /// Polls for up to `count_max` commits, in order. The same commits are returned until
    /// [`advance_past`](Watch::advance_past) advances the watch.
    ///
    /// Returns an empty list once all commits are read and [`Engine::end_watches`] was called, and [`NotRetained`] if the
    /// watch has fallen too far behind.
    pub fn poll_commits(
        &mut self,
        context: &mut Context<'_>,
        count_max: usize,
    ) -> Poll<Result<Vec<Change>, NotRetained>> {
        let store = self.engine.parts();
        store.changes.poll(&store.sequencer, &mut self.cursor, context, count_max)
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        self.engine.parts().changes.leave(&mut self.cursor);
    }
}

impl Engine {
    // This is a standard mutex even in model checker builds, because it synchronizes no other data.
    fn locked_timelines(&self) -> std::sync::MutexGuard<'_, Timelines> {
        self.parts().timelines.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
    }

    /// Starts a timeline for the commits that follow `after`.
    pub fn begin_timeline(&self, after: Revision, id: u32) {
        self.locked_timelines().begin(after, id);
    }

    /// See [`Timelines::id_at`].
    pub fn timeline_at(&self, revision: Revision) -> Option<u32> {
        self.locked_timelines().id_at(revision)
    }

    /// Returns the timelines of `revision` and of all later revisions.
    pub fn timelines_from(&self, revision: Revision) -> Timelines {
        self.locked_timelines().since(revision)
    }

    /// Starts a watch at revision `from`, or at the next commit. Returns [`NotRetained`] if `from` is no longer retained or
    /// is in the future.
    ///
    /// If `from` directly follows the last recovered commit, the watch continues after the revisions that recovery
    /// skipped. A store without a journal starts to retain commits at its first watch, and the caller must call
    /// [`flush`](Engine::flush) from then on.
    pub fn watch(&self, from: Option<Revision>) -> Result<Watch, NotRetained> {
        let store = self.parts();
        let cursor = store.changes.join(&store.sequencer, from)?;
        store.recent_strings.trim(&store.changes);
        Ok(Watch { engine: self.clone(), cursor })
    }

    /// Returns the string that a patch or a delta produced at `revision`, or `None` if that version is no longer available.
    fn result_of(&self, partial: &Effect<'_>, revision: Revision) -> Option<WholeString> {
        let store = self.parts();
        let key = partial.key()?;
        if let Some(result) = store.recent_strings.get(partial) {
            return Some(result);
        }

        let (mut reader, _trash) = store.collector.join();
        let guard = reader.pin();
        let version = store.index_of(key.database()).get(store.hash(key), At(revision), &guard);
        let entry = version.filter(|version| version.revision == revision)?.record.entry(revision);
        Some(match entry.collection {
            Some(pages) => WholeString::Paged(pages),
            None => WholeString::Plain(entry.value, entry.content_type),
        })
    }

    /// Returns the length of the value in [`whole_string`](Engine::whole_string), without copying the value.
    pub fn whole_string_len(&self, partial: &Effect<'_>, revision: Revision) -> Option<usize> {
        self.result_of(partial, revision).map(|result| result.len())
    }

    /// Converts a [partial write](Effect::is_partial_string) of `revision` into a put of its whole result, as a watch delivers
    /// it. Returns `None` if the result is no longer available.
    pub fn whole_string(&self, partial: &Effect<'_>, revision: Revision) -> Option<Effect<'static>> {
        let (Effect::Patch { key, expires_at_ms, .. } | Effect::Delta { key, expires_at_ms, .. }) = partial else {
            return None;
        };

        let (value, content_type) = match self.result_of(partial, revision)? {
            WholeString::Plain(value, content_type) => (value, content_type),
            WholeString::Paged(pages) => (ValueRef::from(&pages).string()?.into_owned().into(), None),
        };
        Some(Effect::Put { key: key.clone().into_owned(), value, content_type, expires_at_ms: *expires_at_ms })
    }

    /// Returns the revision at which a watch can resume, if the [whole string](Engine::whole_string) of `revision` is missing.
    /// The results of the following commits are often missing too.
    pub fn resume_after_missing(&self, revision: Revision) -> Revision {
        let complete_from = self.parts().recent_strings.complete_from();
        // The dropped result can belong to a write that is not visible, or that has not committed.
        let next = Revision(self.revision().0 + 1);
        complete_from.min(next).max(Revision(revision.0 + 1))
    }

    /// Ends all watches once they have read the remaining commits.
    pub fn end_watches(&self) {
        self.parts().changes.end();
    }
}
