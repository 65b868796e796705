//! The optional features that a file uses. They raise its format version, so that an older kvd rejects the file instead of
//! taking it for damaged. See "Versions" in `docs/internals/format.md`.

use std::ops::BitOrAssign;

use kvd_types::{Database, Effect};

/// The difference between a format version and the version that adds the next feature to it.
const VERSION_STEP: u32 = 3;

/// The features that each step of the version allows.
const ALLOWED: [Features; (crate::FORMAT / VERSION_STEP) as usize] = [
    Features::NONE,
    Features::DATABASES,
    Features::DATABASES_AND_COLLECTIONS,
    Features::SHARED,
    Features::ALL,
    Features::ALL.with(Features::SHARED),
];

/// A set of features.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Features(u8);

impl Features {
    pub(crate) const NONE: Features = Features(0);
    /// Databases other than 0, from format 4 on.
    pub(crate) const DATABASES: Features = Features(1);
    /// Patches and pieces of collections, from format 7 on.
    pub(crate) const COLLECTIONS: Features = Features(2);
    /// Everything that formats 7 to 9 allow.
    pub(crate) const DATABASES_AND_COLLECTIONS: Features = Features(3);
    /// The segment's last records may be only in the node's shared journal, from format 12 on. It includes the above.
    pub(crate) const SHARED: Features = Features(7);
    /// Deltas of strings, from format 13 on. A delta is a kind of patch, so it includes `COLLECTIONS`.
    const DELTAS: Features = Features(10);
    /// Everything that effects can use.
    pub(crate) const ALL: Features = Features(11);

    #[inline]
    pub(crate) fn of_database(database: Database) -> Features {
        Features(u8::from(database != Database::ZERO))
    }

    #[inline]
    pub(crate) fn of_effect(effect: &Effect<'_>) -> Features {
        match effect {
            Effect::Put { key, .. } | Effect::Delete { key, .. } => Features::of_database(key.database()),
            Effect::Patch { key, .. } => Features::of_database(key.database()).with(Features::COLLECTIONS),
            Effect::Delta { key, .. } => Features::of_database(key.database()).with(Features::DELTAS),
            Effect::Clear(database) => Features::of_database(*database),
        }
    }

    /// Splits a known version into its base format, from 1 to 3, and the features that the file may use.
    pub(crate) fn of_version(version: u32) -> (u32, Features) {
        let steps = version.saturating_sub(1) / VERSION_STEP;
        (version - steps * VERSION_STEP, ALLOWED[steps as usize])
    }

    /// Returns the lowest version that adds these features to the base format `format`.
    pub(crate) fn version(self, format: u32) -> u8 {
        let steps = ALLOWED.iter().position(|allowed| allowed.contains(self)).expect("the last step allows everything");
        (format + steps as u32 * VERSION_STEP) as u8
    }

    #[inline]
    pub(crate) const fn with(self, other: Features) -> Features {
        Features(self.0 | other.0)
    }

    pub(crate) fn contains(self, other: Features) -> bool {
        self.with(other) == self
    }
}

impl BitOrAssign for Features {
    #[inline]
    fn bitor_assign(&mut self, other: Features) {
        *self = self.with(other);
    }
}

impl FromIterator<Features> for Features {
    fn from_iter<I: IntoIterator<Item = Features>>(all: I) -> Features {
        all.into_iter().fold(Features::NONE, Features::with)
    }
}
