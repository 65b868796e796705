//! Injected bugs that the tests must find. With the feature `planted`, a test injects a bug by calling `plant`. Cargo unifies
//! features, so a workspace build can enable that feature for `kvd`, which never calls `plant`. Only the feature
//! `planted-from-env` reads the environment, and only a command line enables it.

/// A bug that a test can inject.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(not(feature = "planted"), expect(unreachable_pub, reason = "exported only for tests"))]
pub enum Bug {
    /// A vote is acknowledged before it is fsynced.
    VoteNotSynced,
    /// A batch becomes visible before a quorum has stored it.
    ShownBeforeMajority,
    /// Uncommitted writes are not discarded when leadership changes.
    NothingTakenBack,
    /// Reads are served without confirming leadership with a quorum.
    ReadUnconfirmed,
    /// Keys expire by the leader's own clock instead of the quorum's.
    OwnClock,
}

#[cfg(feature = "planted")]
static PLANTED: std::sync::LazyLock<std::sync::Mutex<Option<Bug>>> =
    std::sync::LazyLock::new(|| std::sync::Mutex::new(from_env()));

#[cfg(feature = "planted-from-env")]
fn from_env() -> Option<Bug> {
    Some(match std::env::var("KVD_PLANTED").ok()?.as_str() {
        "shown-before-majority" => Bug::ShownBeforeMajority,
        "nothing-taken-back" => Bug::NothingTakenBack,
        "read-unconfirmed" => Bug::ReadUnconfirmed,
        "own-clock" => Bug::OwnClock,
        other => panic!("expected the name of an injected bug in KVD_PLANTED, found `{other}`"),
    })
}

#[cfg(all(feature = "planted", not(feature = "planted-from-env")))]
fn from_env() -> Option<Bug> {
    None
}

/// Injects `bug` into this process, or clears it with `None`.
#[cfg(feature = "planted")]
pub fn plant(bug: Option<Bug>) {
    *PLANTED.lock().unwrap_or_else(std::sync::PoisonError::into_inner) = bug;
}

#[cfg(feature = "planted")]
pub(crate) fn is(bug: Bug) -> bool {
    *PLANTED.lock().unwrap_or_else(std::sync::PoisonError::into_inner) == Some(bug)
}

#[cfg(not(feature = "planted"))]
pub(crate) fn is(_: Bug) -> bool {
    false
}
