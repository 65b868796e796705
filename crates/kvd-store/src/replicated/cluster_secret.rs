//! Derives the keys that authenticate cluster members from the cluster secret file.
//!
//! Older versions use the file's raw bytes as the key, including any byte order mark. A member therefore uses the raw
//! bytes as its primary key, and the normalized text as an alternate key. Copies of a secret then match even if an
//! editor has changed the byte order mark or the line endings, and a cluster whose members all have the same file can
//! be upgraded one member at a time.

use std::path::Path;

use anyhow::ensure;
use kvd_cluster::Links;
use kvd_wire::text::{NotText, decode_utf8};
use tracing::warn;

/// The minimum length of the cluster secret.
const SECRET_BYTES_MIN: usize = 32;

/// Returns a connector that authenticates members with the secret in `contents`, which was read from `path`. Fails if
/// the secret is too short.
pub fn links_with_secret(path: &Path, contents: &[u8]) -> anyhow::Result<Links> {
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
            warn!("copies of the cluster secret {path} must have exactly the same bytes, because the file is {error}");
        }
        // The secret may be binary data, so a file that is not text needs no warning.
        Err(_) => {}
    }
    Ok(links)
}
