//! Reads PEM files in UTF-8 or UTF-16. If a file has unexpected contents, the error describes what was found.

use std::fs;
use std::path::Path;

use rustls::pki_types::pem::{self, PemObject as _};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

use crate::{FileError, quote};

const BEGIN: &str = "-----BEGIN ";

/// Reads a PEM file as UTF-8 text without byte order marks. Rejects binary files and unsupported encodings.
pub fn read_text(path: &Path) -> Result<String, FileError> {
    let bytes = fs::read(path).map_err(|error| FileError::new(path, error))?;
    let decoded = kvd_types::text::decode(&bytes).map_err(|error| FileError::new(path, error))?;

    // Decode lossily, because text outside the PEM blocks may be in any encoding. Concatenated PEM files may have a
    // byte order mark in the middle and no line break between them.
    let text = String::from_utf8_lossy(&decoded).replace('\u{feff}', "");
    let text = text.replace("----------BEGIN ", "-----\n-----BEGIN ");

    if text.contains("B\0E\0G\0I\0N") {
        return Err(FileError::new(path, "it has UTF-16 without a byte order mark: save each of its parts as UTF-8"));
    }
    if matches!(bytes[..], [0x30, 0x2e | 0x77 | 0x80..=0x83, ..]) && !text.contains(BEGIN) {
        let file = quote(path);
        let reason = format!(
            "expected PEM text, found binary data. Convert a DER certificate with `openssl x509 -inform DER -in {file}`, \
             a DER key with `openssl pkey -inform DER -in {file}`, or PKCS #12 with `openssl pkcs12 -nodes -in {file}`"
        );
        return Err(FileError::new(path, reason));
    }
    Ok(text)
}

/// Reads all certificates of a PEM file. Fails if the file has none.
pub fn read_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, FileError> {
    let text = read_text(path)?;
    let certificates = CertificateDer::pem_slice_iter(text.as_bytes()).collect::<Result<Vec<_>, _>>();
    let certificates = certificates.map_err(|error| damaged(path, &error))?;
    if !certificates.is_empty() {
        return Ok(certificates);
    }

    let remedy = match first_label(&text) {
        Some("PKCS7") => format!("Convert it with `openssl pkcs7 -print_certs -in {}`", quote(path)),
        Some("TRUSTED CERTIFICATE") => format!("Convert it with `openssl x509 -in {}`", quote(path)),
        _ => "Use the file that has the line -----BEGIN CERTIFICATE-----".to_owned(),
    };
    Err(FileError::new(path, format!("expected a certificate, found {}. {remedy}", contents(&text))))
}

/// Reads the first private key of a PEM file. Encrypted keys are not supported.
pub fn read_key(path: &Path) -> Result<PrivateKeyDer<'static>, FileError> {
    let text = read_text(path)?;
    PrivateKeyDer::from_pem_slice(text.as_bytes()).map_err(|error| {
        let reason = if text.contains("BEGIN ENCRYPTED PRIVATE KEY") || text.contains("Proc-Type: 4,ENCRYPTED") {
            format!(
                "the key is encrypted with a passphrase, which is not supported. \
                 Run `openssl pkey -in {} -out decrypted.key`, and use that file",
                quote(path)
            )
        } else if matches!(error, pem::Error::NoItemsFound) {
            let found = contents(&text);
            format!("expected a private key, found {found}. Use the file that has the line -----BEGIN PRIVATE KEY-----")
        } else {
            return damaged(path, &error);
        };
        FileError::new(path, reason)
    })
}

/// Describes a PEM syntax error. The parser's own message is omitted, because it can contain a line of a private key.
fn damaged(path: &Path, error: &pem::Error) -> FileError {
    let cause = match error {
        pem::Error::MissingSectionEnd { .. } => "an -----END line is missing",
        pem::Error::IllegalSectionStart { .. } => "a -----BEGIN line is malformed, or the line breaks were lost",
        _ => "a section is not valid Base64",
    };
    FileError::new(path, format!("the PEM text is damaged: {cause}. Copy the original file again"))
}

fn first_label(text: &str) -> Option<&str> {
    let (label, _) = text.lines().find_map(|line| line.strip_prefix(BEGIN))?.split_once("-----")?;
    label.bytes().all(|byte| matches!(byte, b'A'..=b'Z' | b'0'..=b'9' | b' ')).then_some(label)
}

fn contents(text: &str) -> String {
    match first_label(text) {
        Some(label) => format!("a section of type {label}"),
        None if text.trim().is_empty() => "an empty file".to_owned(),
        None if text.contains(BEGIN) => "a -----BEGIN line that is indented or quoted".to_owned(),
        None => "no PEM section".to_owned(),
    }
}
