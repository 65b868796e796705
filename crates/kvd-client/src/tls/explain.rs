//! Turns TLS errors into messages that name the cause and the remedy.

use std::io;
use std::path::Path;
use std::sync::Arc;

use kvd_tls::{Certificate, quote, timestamp, verification_error};
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{AlertDescription, CertificateError, Error, OtherError};

use crate::error::ConfigMismatch;

const RENEW: &str = "On the server, renew the certificate with `kvd cert new DIR` and run `kvd reload`";

/// Why the server's certificate was rejected.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct Rejection(String);

/// Replaces a certificate verification error with a descriptive error that [`explain`] can display. `authority` is the
/// path of the trusted CA file.
pub(super) fn rejection(
    error: Error,
    der: &CertificateDer<'_>,
    host: &ServerName<'_>,
    authority: Option<&Path>,
) -> Error {
    match Certificate::parse(der).and_then(|certificate| describe(&error, &certificate, host, authority)) {
        Some(text) => CertificateError::Other(OtherError(Arc::new(Rejection(text)))).into(),
        None => error,
    }
}

fn describe(
    error: &Error,
    certificate: &Certificate,
    host: &ServerName<'_>,
    authority: Option<&Path>,
) -> Option<String> {
    let Error::InvalidCertificate(cause) = error else { return None };

    let host = host.to_str();
    let replace = format!(
        "On the server, create a suitable certificate with `kvd cert new DIR --host {}`, and repeat --host for each \
         additional host name",
        quote(&*host)
    );
    let untrusted = || {
        let trusted = authority.map_or("the system's trust store".to_owned(), |path| path.display().to_string());
        let (problem, file) = if certificate.is_self_issued() {
            ("is self-signed, and is not in", "a copy of the server's certificate")
        } else {
            ("was not signed by an authority in", "the authority's certificate, which `kvd cert new` calls ca.pem")
        };
        format!(
            "its certificate {problem} {trusted}. Trust {file} (use kvcli --cacert FILE, or `ca_file` in \
             the client library)"
        )
    };
    let expired = |not_after_s: u64| {
        if not_after_s == certificate.not_after_s {
            format!("its certificate expired at {}. {RENEW}", timestamp(not_after_s))
        } else {
            format!(
                "an authority in its certificate chain expired at {}. On the server, replace the chain in tls.cert and \
                 run `kvd reload`",
                timestamp(not_after_s)
            )
        }
    };
    let early = |not_before_s| {
        format!("its certificate is not valid before {}. Check the clocks of both machines", timestamp(not_before_s))
    };

    Some(match cause {
        CertificateError::UnknownIssuer | CertificateError::BadSignature => untrusted(),
        CertificateError::Expired => expired(certificate.not_after_s),
        CertificateError::ExpiredContext { not_after, .. } => expired(not_after.as_secs()),
        CertificateError::NotValidYet => early(certificate.not_before_s),
        CertificateError::NotValidYetContext { not_before, .. } => early(not_before.as_secs()),
        CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. } => {
            match certificate.hosts().join(", ").escape_debug().to_string().as_str() {
                "" => format!("its certificate has no subjectAltName, so it is not valid for {host}. {replace}"),
                hosts => format!(
                    "its certificate is not valid for {host}, only for {hosts}. Use one of those names in the URL. \
                     {replace}"
                ),
            }
        }
        CertificateError::InvalidPurpose | CertificateError::InvalidPurposeContext { .. } => {
            format!("its certificate is not for servers: the extended key usage lacks serverAuth. {replace}")
        }
        CertificateError::UnsupportedSignatureAlgorithmContext { .. } => {
            format!("its certificate is signed with an unsupported algorithm, such as SHA-1. {replace}")
        }
        // The signature algorithm does not match the trusted CA's key, so the certificate was issued by a different CA
        // with the same name.
        CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext { .. } => untrusted(),
        _ => match verification_error(error)? {
            webpki::Error::CaUsedAsEndEntity if certificate.is_self_issued() => untrusted(),
            webpki::Error::CaUsedAsEndEntity => format!(
                "its certificate is a CA certificate (CA:TRUE), which a \
                 server cannot use. {replace}"
            ),
            webpki::Error::EndEntityUsedAsCa => {
                format!("its certificate was signed by a certificate that is not an authority (CA:FALSE). {replace}")
            }
            webpki::Error::UnsupportedCertVersion => {
                format!(
                    "its certificate chain has an X.509 version 1 certificate, but version 3 is required. {replace}"
                )
            }
            other => format!("its certificate chain cannot be verified ({other}). {replace}"),
        },
    })
}

/// Converts a TLS error into a message with its cause and remedy. Returns `None` if `error` is not a TLS error.
pub(crate) fn explain(mut error: &(dyn std::error::Error + 'static)) -> Option<ConfigMismatch> {
    // Unwrap nested `io::Error`s with `get_ref`, because `io::Error::source` skips the directly wrapped error.
    while let Some(inner) = error.downcast_ref::<io::Error>().and_then(io::Error::get_ref) {
        error = inner;
    }
    let error = error.downcast_ref::<Error>()?;

    let client_certificate = |problem: &str| {
        format!(
            "{problem}. Create one on the server with `kvd cert client DIR NAME`, then pass it to kvcli login \
             --cert FILE --key FILE, or to `certificate` in the client library"
        )
    };

    let text = match error {
        Error::InvalidMessage(_) => "it does not use TLS: use http:// instead of https://".to_owned(),
        Error::InvalidCertificate(CertificateError::Other(other)) if other.0.is::<Rejection>() => other.0.to_string(),
        Error::AlertReceived(AlertDescription::CertificateRequired) => {
            client_certificate("it requires a client certificate")
        }
        Error::AlertReceived(AlertDescription::CertificateExpired) => {
            client_certificate("the client certificate has expired or is not valid yet, so a new one is needed")
        }
        Error::AlertReceived(AlertDescription::UnknownCA | AlertDescription::DecryptError) => {
            client_certificate("it requires a client certificate signed by an authority in its tls.client_ca")
        }
        Error::AlertReceived(
            AlertDescription::BadCertificate
            | AlertDescription::CertificateUnknown
            | AlertDescription::UnsupportedCertificate,
        ) => client_certificate(
            "it requires a client certificate that allows clientAuth and is not an authority (CA:TRUE)",
        ),
        error => error.to_string(),
    };
    Some(ConfigMismatch { text, is_refusal: matches!(error, Error::AlertReceived(_)) })
}
