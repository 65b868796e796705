//! Injected bugs that the tests must find. With the feature `failpoints`, a test injects a bug by calling `inject`. Cargo unifies
//! features, so a workspace build can enable that feature for `kvd`, which never calls `inject`. Only the feature
//! `planted-from-env` reads the environment, and only a command line enables it.

/// A bug that a test can inject.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(not(feature = "planted"), expect(unreachable_pub, reason = "exported only for tests"))]
pub enum Fault {
    /// A vote is acknowledged before it is fsynced.
    VoteNotSynced,
    /// A batch becomes visible before a quorum has stored it.
    VisibleBeforeQuorum,
    /// Uncommitted writes are not discarded when leadership changes.
    UncommittedKept,
    /// Reads are served without confirming leadership with a quorum.
    ReadUnconfirmed,
    /// Keys expire by the leader's own clock instead of the quorum's.
    OwnClock,
}

#[cfg(feature = "planted")]
static PLANTED: std::sync::LazyLock<std::sync::Mutex<Option<Fault>>> =
    std::sync::LazyLock::new(|| std::sync::Mutex::new(from_env()));

#[cfg(feature = "planted-from-env")]
fn from_env() -> Option<Fault> {
    Some(match std::env::var("KVD_PLANTED").ok()?.as_str() {
        "shown-before-majority" => Fault::VisibleBeforeQuorum,
        "nothing-taken-back" => Fault::UncommittedKept,
        "read-unconfirmed" => Fault::ReadUnconfirmed,
        "own-clock" => Fault::OwnClock,
        other => panic!("expected the name of an injected bug in KVD_PLANTED, found `{other}`"),
    })
}

#[cfg(all(feature = "planted", not(feature = "planted-from-env")))]
fn from_env() -> Option<Fault> {
    None
}

/// Injects `bug` into this process, or clears it with `None`.
#[cfg(feature = "planted")]
pub fn inject(bug: Option<Fault>) {
    *PLANTED.lock().unwrap_or_else(std::sync::PoisonError::into_inner) = bug;
}

#[cfg(feature = "planted")]
pub(crate) fn is(bug: Fault) -> bool {
    *PLANTED.lock().unwrap_or_else(std::sync::PoisonError::into_inner) == Some(bug)
}

#[cfg(not(feature = "planted"))]
pub(crate) fn is(_: Fault) -> bool {
    false
}
