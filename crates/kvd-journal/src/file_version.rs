//! The version in a file's header. See "Versions" in `docs/internals/format.md`.

/// The number of base formats. Each extension of them added this number to the version.
const BASE_FORMATS: u32 = 3;

/// A version from 1 to [`FORMAT`](crate::FORMAT). It is a base format, and the extensions that the file may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FileVersion(pub(crate) u32);

impl FileVersion {
    /// The version of the shared journal's own files.
    pub(crate) const SHARED_JOURNAL: FileVersion = FileVersion(12);

    /// The version of a segment whose last records may be only in the shared journal.
    pub(crate) const SHARED_SEGMENT: FileVersion = FileVersion(18);

    /// Returns the version in which snapshots and all other segments of a base format are written.
    pub(crate) fn newest(format: u32) -> FileVersion {
        FileVersion(format + 4 * BASE_FORMATS)
    }

    /// Returns the base format, from 1 to 3.
    pub(crate) fn format(self) -> u32 {
        (self.0 - 1) % BASE_FORMATS + 1
    }

    /// Returns the low byte of the version, which replaces the base format in a header after the checksum is computed.
    pub(crate) fn byte(self) -> u8 {
        self.0 as u8
    }

    pub(crate) fn allows_databases(self) -> bool {
        self.0 >= 4
    }

    pub(crate) fn allows_collections(self) -> bool {
        self.0 >= 7
    }

    /// Returns whether a segment's last records may be only in the shared journal.
    pub(crate) fn is_shared(self) -> bool {
        matches!(self.0, 10..=12 | 16..=18)
    }
}
