//! Compares two kvd stores during a cut-over: all keys while the source takes writes, and then the keys that have changed since.

use std::collections::BTreeSet;

use indicatif::ProgressBar;
use kvd_client::Client;

use super::records::Name;
use super::redis::{Kvd, Pair, Role, Store};
use super::session::{Changed, Session};
use super::{COPIES_MAX, Stopped, exports, stays_different};

pub(super) struct Proof<'a> {
    source: &'a Client,
    source_reader: Kvd,
    target_reader: Kvd,
}

impl<'a> Proof<'a> {
    /// Compares all keys, and copies those again that differ although the source has not changed them meanwhile.
    pub(super) async fn start(
        source: &'a Client,
        session: &mut Session<'_>,
        progress: &ProgressBar,
    ) -> Result<Proof<'a>, Stopped> {
        session.reach(&source.recent_position().await?).await?;
        session.changed = Changed::Keys { names: BTreeSet::new(), bytes: 0 };
        let comparison = exports::compare(source, &session.target.reader, progress).await?;
        session.reach(&source.exact_position().await?).await?;

        if comparison.unlisted > 0 {
            session.changed = Changed::Unknown;
        }
        let damaged: Vec<Name> = comparison.listed.into_keys().filter(|name| !session.changed.may_have(name)).collect();
        session.copy_again(damaged);

        let source_reader = Kvd::open(source, Role::Source).await?;
        let target_reader = Kvd::open(&session.target.reader, Role::Target).await?;
        Ok(Proof { source, source_reader, target_reader })
    }

    /// Compares the changed keys, so that fewer remain for the pause. Those that differ stay marked as changed.
    pub(super) async fn advance(&self, session: &mut Session<'_>) -> Result<(), Stopped> {
        let differing = self.differing(session).await?;
        session.changed.extend(&differing);
        Ok(())
    }

    /// Compares the changed keys of a source that takes no writes, and copies those again that differ.
    pub(super) async fn finish(&self, session: &mut Session<'_>) -> Result<(), Stopped> {
        for _ in 0..COPIES_MAX {
            let differing = self.differing(session).await?;
            if differing.is_empty() {
                return Ok(());
            }

            session.copy_again(differing);
            session.reach(&self.source.exact_position().await?).await?;
        }
        Err(stays_different())
    }

    /// Returns the changed keys that differ, and marks the others as unchanged.
    async fn differing(&self, session: &mut Session<'_>) -> Result<Vec<Name>, Stopped> {
        let changed = std::mem::replace(&mut session.changed, Changed::Keys { names: BTreeSet::new(), bytes: 0 });
        if let Changed::Keys { names, .. } = changed {
            let stores = Pair { source: Store::Kvd(&self.source_reader), target: Store::Kvd(&self.target_reader) };
            let differences = Box::pin(stores.differences(&Vec::from_iter(names))).await?;
            return Ok(differences.into_iter().map(|difference| difference.name).collect());
        }

        let comparison = exports::compare(self.source, &session.target.reader, &ProgressBar::hidden()).await?;
        if comparison.unlisted > 0 {
            session.changed = Changed::Unknown;
        }
        Ok(comparison.listed.into_keys().collect())
    }
}
