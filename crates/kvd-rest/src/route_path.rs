//! Matches request paths against route patterns, and formats the patterns for documentation.

use kvd_types::Key;

use super::path::{BadKey, decode, decode_base64url};
use super::transaction::TransactionId;

/// The path pattern of a route.
pub(super) enum Path {
    Exact(&'static str),
    /// Two prefixes that precede a key: the first for a percent-encoded key, the second for base64url.
    Key(&'static str, &'static str),
    /// A transaction ID followed by this suffix.
    Transaction(&'static str),
    /// This prefix, followed by percent-encoded names that are separated by slashes.
    Names(&'static str),
}

const TRANSACTION: &str = "/v1/tx/";

/// The parameter extracted from a path.
pub(super) enum PathParam<'a> {
    Nothing,
    Key(Result<Key<'a>, BadKey>),
    /// A transaction ID, or `None` if it is malformed.
    Transaction(Option<TransactionId>),
    /// Names that have not been decoded.
    Names(&'a str),
}

impl Path {
    #[inline]
    pub(super) fn read<'a>(&self, path: &'a str) -> Option<PathParam<'a>> {
        match self {
            Path::Exact(exact) => (path == *exact).then_some(PathParam::Nothing),
            Path::Key(plain, base64) => {
                let plain = path.strip_prefix(plain).map(decode);
                plain.or_else(|| path.strip_prefix(base64).map(decode_base64url)).map(PathParam::Key)
            }
            Path::Names(prefix) => path.strip_prefix(prefix).map(PathParam::Names),
            Path::Transaction(end) => {
                let name = path.strip_prefix(TRANSACTION)?.strip_suffix(end)?;
                Some(PathParam::Transaction(name.parse().ok()))
            }
        }
    }

    /// Returns whether `path` has this pattern, without decoding its parameter.
    #[inline]
    pub(super) fn matches(&self, path: &str) -> bool {
        // The first byte after `/v1/` rules out most patterns. Both prefixes of a key have the same one.
        let initial = |text: &str| text.as_bytes().get("/v1/".len()).copied();
        match self {
            Path::Exact(exact) => path == *exact,
            Path::Key(plain, base64) => {
                initial(plain) == initial(path) && (path.starts_with(plain) || path.starts_with(base64))
            }
            _ => self.read(path).is_some(),
        }
    }

    /// Returns the OpenAPI path templates. For key routes, the second one is the base64url variant.
    pub(super) fn templates(&self) -> Vec<String> {
        match self {
            Path::Exact(path) => vec![(*path).to_owned()],
            Path::Key(plain, base64) => vec![format!("{plain}{{key}}"), format!("{base64}{{key}}")],
            Path::Names(prefix) => vec![format!("{prefix}{{names}}")],
            Path::Transaction(end) => vec![format!("{TRANSACTION}{{id}}{end}")],
        }
    }
}
