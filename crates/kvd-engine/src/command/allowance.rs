//! Limits the work of a command on collections, and seeds its random choices.

use kvd_types::collections::{Draft, MemoryAccount};
use kvd_types::{Collection, Deferral, Environment, Error, Limits, Now, scratch};

/// The number of members that a command may visit on a thread that serves other clients. It takes about a millisecond.
const BRIEF_MEMBERS_MAX: usize = 4_096;

/// The number of members that a command may visit while the keys of earlier commands are locked.
const LOCKED_MEMBERS_MAX: usize = 256;

/// The number of bytes whose copying costs as much as visiting a member.
const BYTES_PER_MEMBER: usize = 256;

/// The size of the pieces in which a whole collection is encoded.
const PIECE_BYTES: usize = 1 << 20;

#[derive(Clone, Copy)]
pub(crate) struct Allowance {
    /// Whether the command may take any amount of time. Otherwise a long command fails with [`Deferral::Work`].
    pub(crate) is_unlimited: bool,
    /// Whether the keys of earlier commands are still locked, so that the command must be shorter than usual.
    pub(crate) holds_other_locks: bool,
    seed: u64,
}

impl Allowance {
    pub(crate) fn new(seed: u64) -> Allowance {
        Allowance { is_unlimited: false, holds_other_locks: false, seed }
    }

    /// Returns an allowance with a seed of its own, for a command that cannot run again on another thread.
    pub(crate) fn fork_unlimited(&mut self) -> Allowance {
        Allowance { is_unlimited: true, holds_other_locks: false, seed: self.next_seed().reverse_bits() }
    }

    /// Advances a linear congruential generator with the constants of Knuth's MMIX.
    fn next_seed(&mut self) -> u64 {
        self.seed = self.seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        self.seed
    }

    /// Returns the environment of the next operation.
    pub(crate) fn environment<'s>(&mut self, account: &'s MemoryAccount, now: Now) -> Environment<'s> {
        let budget = match (self.holds_other_locks, self.is_unlimited) {
            (true, _) => LOCKED_MEMBERS_MAX,
            (false, false) => BRIEF_MEMBERS_MAX,
            (false, true) => usize::MAX,
        };
        Environment { now_ms: now.wall_ms(), seed: self.next_seed(), budget, account }
    }

    /// Checks that the command may copy this many bytes.
    pub(crate) fn check_copy(&self, bytes: usize) -> Result<(), Error> {
        if self.is_unlimited || bytes <= BRIEF_MEMBERS_MAX * BYTES_PER_MEMBER {
            Ok(())
        } else {
            Err(Error::Deferred(Deferral::Work))
        }
    }

    /// Returns the version to store and the edits that build it from nothing, for a rename, a copy or a rollback of `collection`.
    pub(crate) fn copy_whole(
        &self,
        collection: Collection,
        limits: &Limits,
        account: &MemoryAccount,
    ) -> Result<(Collection, Vec<u8>), Error> {
        limits.check_batch_bytes(collection.member_bytes())?;
        self.check_copy(collection.member_bytes().max(collection.len().saturating_mul(BYTES_PER_MEMBER)))?;

        // The commit builds the collection again from the edits, and journals them.
        scratch::reserve(2 * collection.member_bytes() + collection.node_bytes())?;

        let mut pieces = collection.pieces(PIECE_BYTES);
        let mut edits = pieces.next().unwrap_or_default();
        for piece in pieces {
            edits.extend_from_slice(&piece);
        }
        if !collection.is_shrunken() {
            return Ok((collection, edits));
        }

        // Followers and recovery get a packed collection from the edits, and this store must order the members as they do.
        let mut draft = Draft::new(collection.kind(), account);
        draft.replay(&edits).expect("a collection's pieces build it from nothing");
        Ok((draft.finish().0, edits))
    }
}
