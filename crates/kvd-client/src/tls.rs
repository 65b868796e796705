//! Verifies server certificates against the system's trust store or a caller-supplied CA file. A server on this machine
//! is also trusted if it presents the certificate named in its kvd.toml.

mod explain;

use std::path::PathBuf;
use std::sync::{Arc, LazyLock};
use std::{env, fs, io};

use kvd_tls::{Certificate, Identity, read_certificates, read_roots};
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::CryptoProvider;
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::sign::SingleCertAndKey;
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};
use serde::Deserialize;

pub(crate) use self::explain::explain;
use crate::error::Cause;

/// The part of kvd.toml that the client reads.
#[derive(Default, Deserialize)]
struct Configuration {
    #[serde(default)]
    tls: Tls,
}

#[derive(Default, Deserialize)]
struct Tls {
    cert: Option<PathBuf>,
}

/// The paths of the client's PEM files.
#[derive(Clone, Debug, Default)]
pub(crate) struct Files {
    /// The certificate authorities to trust instead of the system's trust store.
    pub(crate) authority: Option<PathBuf>,
    /// The client certificate and its private key.
    pub(crate) identity: Option<(PathBuf, PathBuf)>,
}

/// Builds the TLS configuration. Set `is_local` if the server is on this machine. Fails if a certificate cannot be
/// read.
pub(crate) fn config(files: &Files, is_local: bool) -> Result<ClientConfig, Cause> {
    let provider = Arc::new(default_provider());
    let (named, trusted) = files.authority.as_deref().map(read_roots).transpose()?.unzip();
    let local_certificate = own_certificate();
    let local_certificate = if is_local && named.is_none() { local_certificate } else { None };
    let authorities = LazyLock::new(Box::new({
        let provider = Arc::clone(&provider);
        move || authorities(named.unwrap_or_else(of_the_system), provider)
    }) as _);

    let verifier = Verifier {
        local_certificate,
        authority_file: files.authority.clone(),
        trusted: trusted.unwrap_or_default(),
        authorities,
        provider: Arc::clone(&provider),
    };

    let config = ClientConfig::builder_with_provider(Arc::clone(&provider)).with_safe_default_protocol_versions()?;
    let config = config.dangerous().with_custom_certificate_verifier(Arc::new(verifier));
    let Some((certificate, key)) = &files.identity else { return Ok(config.with_no_client_auth()) };
    let identity = Identity::read(certificate, key, &provider)?;
    Ok(config.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(identity.certified_key))))
}

/// Returns a verifier for `roots`, or `None` if there are no trusted authorities.
fn authorities(roots: RootCertStore, provider: Arc<CryptoProvider>) -> Option<Arc<WebPkiServerVerifier>> {
    // Building the verifier fails only if the root store is empty.
    WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider).build().ok()
}

fn of_the_system() -> RootCertStore {
    let mut roots = RootCertStore::empty();
    // Skip system certificates that cannot be loaded or parsed.
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    roots
}

/// Returns the local server's certificate, as named in its kvd.toml. If this returns `None`, the local server is
/// verified like any other server.
fn own_certificate() -> Option<CertificateDer<'static>> {
    let named = env::var_os("KVD_CONFIG").filter(|path| !path.is_empty()).map(PathBuf::from);
    let config_dir = env::var_os("XDG_CONFIG_HOME").map(PathBuf::from).filter(|path| path.is_absolute());
    let config_dir = config_dir.or_else(|| env::home_dir().map(|dir| dir.join(".config")));
    let default_paths =
        [Some("kvd.toml".into()), config_dir.map(|dir| dir.join("kvd/kvd.toml")), Some("/etc/kvd/kvd.toml".into())];
    let candidates = match named {
        Some(path) => vec![path],
        None => default_paths.into_iter().flatten().collect(),
    };

    let text = candidates.iter().find_map(|path| match fs::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => None,
        read => Some(read.ok().and_then(|bytes| kvd_types::text::decode_utf8(&bytes).ok()).unwrap_or_default()),
    })?;
    let configuration: Configuration = toml::from_str(&text).ok()?;
    read_certificates(&configuration.tls.cert?).ok()?.into_iter().next()
}

type Authorities<T = Option<Arc<WebPkiServerVerifier>>> = LazyLock<T, Box<dyn FnOnce() -> T + Send>>;

/// Accepts a server certificate that is trusted directly or is signed by a trusted authority.
#[derive(Debug)]
struct Verifier {
    local_certificate: Option<CertificateDer<'static>>,
    /// The CA file that replaces the system's trust store.
    authority_file: Option<PathBuf>,
    /// The certificates in `authority_file`.
    trusted: Vec<CertificateDer<'static>>,
    /// The trusted certificate authorities. They are loaded on first use, because a system trust store has hundreds of
    /// certificates.
    authorities: Authorities,
    provider: Arc<CryptoProvider>,
}

impl Verifier {
    /// Returns the server's certificate if it is self-signed and the user has trusted exactly this certificate.
    ///
    /// Such a certificate needs no chain, and path validation would reject it if it is marked as an authority, as
    /// `openssl req -x509` does by default. The handshake still proves that the server has the private key.
    fn trusted_directly(&self, certificate: &CertificateDer<'_>) -> Option<Certificate> {
        let trusted = self.trusted.iter().find(|trusted| trusted.as_ref() == certificate.as_ref())?;
        Certificate::parse(trusted).filter(Certificate::is_self_issued)
    }
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if self.local_certificate.as_ref() == Some(certificate) {
            return Ok(ServerCertVerified::assertion());
        }

        let verified = match (self.trusted_directly(certificate), &*self.authorities) {
            (Some(trusted), _) => trusted.check_trusted_server(name, now).map(|()| ServerCertVerified::assertion()),
            (None, Some(authorities)) => {
                authorities.verify_server_cert(certificate, intermediates, name, ocsp_response, now)
            }
            (None, None) => Err(CertificateError::UnknownIssuer.into()),
        };
        verified.map_err(|error| explain::rejection(error, certificate, name, self.authority_file.as_deref()))
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        rustls::crypto::verify_tls12_signature(message, certificate, signature, algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        rustls::crypto::verify_tls13_signature(message, certificate, signature, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}
