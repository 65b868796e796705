//! Interprets the cluster's secret file.
//!
//! Older members use the file's bytes as the key, including a byte order mark. A member therefore keeps those bytes as its first
//! key, and adds the decoded text as a second one. Copies of a secret match however an editor has saved them, and a cluster
//! whose members all have the same file can be upgraded one member at a time.

use std::path::Path;

use anyhow::ensure;
use kvd_cluster::Links;
use kvd_wire::text::{NotText, decode_utf8};
use tracing::warn;

/// The minimum length of a secret.
const SECRET_BYTES_MIN: usize = 32;

/// Returns links that authenticate with `contents`, which were read from `path`.
///
/// # Errors
/// The secret is too short.
pub(crate) fn links_with_secret(path: &Path, contents: &[u8]) -> anyhow::Result<Links> {
    let (path, bytes) = (path.display(), contents.trim_ascii());
    ensure!(
        bytes.len() >= SECRET_BYTES_MIN,
        "expected a cluster secret of at least {SECRET_BYTES_MIN} bytes in {path}, found {}: copy the file from another member",
        bytes.len()
    );
    let links = Links::new(bytes)?;
    match decode_utf8(contents) {
        Ok(text) => {
            let text = text.trim_start_matches('\u{feff}').replace("\r\n", "\n");
            let text = text.trim_ascii().as_bytes();
            return Ok(if text != bytes && text.len() >= SECRET_BYTES_MIN {
                links.with_alternate(text)
            } else {
                links
            });
        }
        Err(error @ (NotText::Encoding(_) | NotText::BrokenUtf16)) => {
            warn!(
                "the cluster secret {path} only matches copies with exactly the same bytes, because the file is {error}"
            );
        }
        // A secret may be random bytes.
        Err(_) => {}
    }
    Ok(links)
}
