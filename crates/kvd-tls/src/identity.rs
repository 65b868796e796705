//! Loads certificate chains, private keys and trusted CA certificates into rustls types.

use std::path::Path;

use rustls::crypto::CryptoProvider;
use rustls::pki_types::CertificateDer;
use rustls::server::ParsedCertificate;
use rustls::sign::CertifiedKey;
use rustls::{CertificateError, Error, RootCertStore};

use crate::{Certificate, FileError, quote, read_certificates, read_key};

/// A certificate chain and the private key of its first certificate.
#[non_exhaustive]
pub struct Identity {
    /// The certificate chain, which is never empty.
    pub chain: Vec<Certificate>,
    /// The certificate chain and private key in the form that rustls uses.
    pub certified_key: CertifiedKey,
}

impl Identity {
    /// Reads a certificate chain and a private key, and checks that the key matches the first certificate.
    pub fn read(cert: &Path, key: &Path, provider: &CryptoProvider) -> Result<Identity, FileError> {
        let ders = read_certificates(cert)?;
        let chain: Option<Vec<_>> = ders.iter().map(Certificate::parse).collect();
        let chain = chain.ok_or_else(|| malformed(cert))?;
        ParsedCertificate::try_from(&ders[0]).map_err(|error| unsupported(cert, &error))?;

        let signing_key = provider.key_provider.load_private_key(read_key(key)?).map_err(|_| {
            let reason = "the key is damaged or of an unsupported type. Expected RSA with at least 2048 bits, ECDSA with \
                          P-256, P-384 or P-521, or Ed25519. `kvd cert` creates a new key and certificate";
            FileError::new(key, reason)
        })?;

        let public_key = signing_key.public_key().map(|public_key| public_key.to_vec());
        let position = chain.iter().position(|certificate| Some(&certificate.public_key) == public_key.as_ref());
        let certified_key = CertifiedKey::new(ders, signing_key);
        match (certified_key.keys_match(), position) {
            (Ok(()), _) => Ok(Identity { chain, certified_key }),
            (Err(_), Some(position)) => {
                let key = key.display();
                let number = position + 1;
                let reason = format!(
                    "the key {key} matches certificate {number} in this file. Move that certificate to the top"
                );
                Err(FileError::new(cert, reason))
            }
            (Err(_), None) => {
                let reason = format!(
                    "the key does not match the certificate in {}. Use the key that the certificate was issued for",
                    cert.display()
                );
                Err(FileError::new(key, reason))
            }
        }
    }
}

/// Reads a file of trusted CA certificates. Returns a rustls root store and the raw certificates.
pub fn read_roots(path: &Path) -> Result<(RootCertStore, Vec<CertificateDer<'static>>), FileError> {
    let mut roots = RootCertStore::empty();
    let certificates = read_certificates(path)?;
    for certificate in &certificates {
        roots.add(certificate.clone()).map_err(|_| malformed(path))?;
    }
    Ok((roots, certificates))
}

/// Returns the underlying webpki error if rustls wrapped it in `CertificateError::Other`.
pub fn verification_error(error: &Error) -> Option<&webpki::Error> {
    match error {
        Error::InvalidCertificate(CertificateError::Other(other)) => other.0.downcast_ref(),
        _ => None,
    }
}

fn malformed(path: &Path) -> FileError {
    FileError::new(path, "a CERTIFICATE section is not a valid X.509 certificate. Copy the original file again")
}

fn unsupported(path: &Path, error: &Error) -> FileError {
    let reason = match verification_error(error) {
        Some(webpki::Error::UnsupportedCertVersion) => {
            "expected an X.509 version 3 certificate, found version 1, which `openssl x509 -req` creates if it is given no \
             extensions. Sign the request again with `-extfile FILE`, where FILE has the line subjectAltName=DNS:NAME"
                .to_owned()
        }
        Some(webpki::Error::UnsupportedCriticalExtension) => format!(
            "the certificate has a critical extension that is not supported. `openssl x509 -text -in {}` lists the \
             extensions. Issue the certificate again without it",
            quote(path)
        ),
        _ => return malformed(path),
    };
    FileError::new(path, reason)
}
