//! Derives the keys that authenticate cluster members from the cluster secret file.
//!
//! The file's raw bytes are the primary key, so a binary secret stays exact. The normalized text is an alternate key, so copies
//! of a secret match even if an editor has changed the byte order mark or the line endings.

use std::fs;
use std::io::ErrorKind;
use std::path::Path;

use anyhow::{Context as _, ensure};
use kvd_cluster::Links;
use kvd_config::Config;
use kvd_types::text::decode_utf8;

use crate::auth::tokens::secret::hash_secret;
use crate::data_dir::secret_file;

/// The minimum length of the cluster secret.
const SECRET_BYTES_MIN: usize = 32;

/// The cluster secret, and the extra secret during a rotation.
pub(crate) struct Secrets {
    /// All forms of all secrets, starting with the bytes of the secret file.
    pub(crate) keys: Vec<Vec<u8>>,
    /// A short, public name for each secret, in alphabetical order.
    pub(crate) fingerprints: String,
}

impl Secrets {
    pub(crate) fn read(config: &Config) -> anyhow::Result<Secrets> {
        let path = secret_file(config);
        let contents = fs::read(&path).with_context(|| {
            let advice = if config.cluster.nodes.is_empty() {
                "copy the file from another member"
            } else {
                "create it once with `kvd cluster secret FILE`, and give every node a copy"
            };
            format!("cannot read the cluster secret {}: {advice}", path.display())
        })?;

        let mut secrets = vec![forms(&path, &contents)?];
        if let Some(path) = &config.cluster.extra_secret_file {
            match fs::read(path) {
                Ok(contents) => secrets.push(forms(path, &contents)?),
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                Err(error) => {
                    return Err(error).with_context(|| format!("cannot read the cluster secret {}", path.display()));
                }
            }
        }

        let fingerprint = |text: &Vec<u8>| {
            let [a, b, c, ..] = hash_secret(&[b"fingerprint:", &text[..]].concat());
            format!("{a:02x}{b:02x}{c:02x}")
        };
        let mut fingerprints: Vec<_> = secrets.iter().filter_map(|forms| forms.last()).map(fingerprint).collect();
        fingerprints.sort();
        fingerprints.dedup();
        Ok(Secrets { keys: secrets.concat(), fingerprints: fingerprints.join(" and ") })
    }
}

/// Reads the cluster secrets, and returns the connector for other members.
pub fn links(config: &Config) -> anyhow::Result<Links> {
    let keys = Secrets::read(config)?.keys;
    let links = Links::new(&keys[0])?;
    links.set_secrets(&keys);
    Ok(links)
}

/// Returns the secret in `contents`, which was read from `path`, followed by its normalized text if that differs. Fails if the
/// secret is too short.
fn forms(path: &Path, contents: &[u8]) -> anyhow::Result<Vec<Vec<u8>>> {
    let path = path.display();
    let bytes = contents.trim_ascii();
    ensure!(
        bytes.len() >= SECRET_BYTES_MIN,
        "expected a cluster secret of at least {SECRET_BYTES_MIN} bytes in {path}, found {}: copy the file from another member",
        bytes.len()
    );

    let mut forms = vec![bytes.to_vec()];
    // A secret that is not text has only one form.
    if let Ok(text) = decode_utf8(contents) {
        let text = text.trim_start_matches('\u{feff}').replace("\r\n", "\n");
        let text = text.trim_ascii().as_bytes();
        forms.extend((text != bytes && text.len() >= SECRET_BYTES_MIN).then(|| text.to_vec()));
    }
    Ok(forms)
}
