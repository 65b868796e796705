//! Creates or loads the certificate authority (CA) in a directory's `ca.pem` and `ca.key`, and signs certificates with
//! it. The issuer name is copied from the subject of the CA certificate.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use kvd_files::Readers;
use kvd_tls::{Certificate, NameAttribute, read_certificates, read_key, timestamp};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, DnValue, ExtendedKeyUsagePurpose, IsCa, Issuer,
    KeyIdMethod, KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, PublicKeyData as _, SanType, date_time_ymd,
};

use super::{now, write, write_key};

const DAY: Duration = Duration::from_secs(24 * 60 * 60);

const AUTHORITY_DAYS: u32 = 3_650;

/// The validity period of issued certificates, in days. It is the longest that Apple's TLS clients accept.
const CERTIFICATE_DAYS: u32 = 825;

pub(super) struct Authority {
    /// The path of `ca.pem`.
    pub(super) path: PathBuf,
    certificate: Certificate,
    issuer: Issuer<'static, KeyPair>,
}

pub(super) struct Signed {
    /// The certificate in PEM.
    pub(super) cert: String,
    pub(super) key: KeyPair,
    /// When the certificate or its authority expires, whichever is earlier.
    pub(super) valid_until: String,
}

impl Authority {
    /// Loads the certificate authority in `dir`, and creates it first if it does not exist.
    pub(super) fn open(dir: &Path) -> anyhow::Result<Authority> {
        let path = dir.join("ca.pem");
        let key_path = dir.join("ca.key");
        let exists = |path: &Path| path.try_exists().with_context(|| format!("cannot read {}", path.display()));
        let cert_name = path.display();
        let key_name = key_path.display();
        match (exists(&path)?, exists(&key_path)?) {
            (true, true) => {}
            (false, false) => create(&path, &key_path)?,
            (true, false) => {
                bail!("{cert_name} exists, but its key {key_name} does not: restore it, or use another directory")
            }
            (false, true) => bail!("{key_name} exists, but {cert_name} does not: restore it, or use another directory"),
        }

        let key = KeyPair::try_from(&read_key(&key_path)?).ok();
        let key =
            key.with_context(|| format!("{key_name} is damaged or of an unsupported type: use another directory"))?;
        let public_key = key.subject_public_key_info();
        let certificate = read_certificates(&path)?
            .iter()
            .filter_map(Certificate::parse)
            .find(|candidate| candidate.public_key == public_key);
        let certificate = certificate.with_context(|| {
            format!("{key_name} is not the key of a certificate in {cert_name}: restore both, or use another directory")
        })?;
        ensure!(
            certificate.not_after_s > now()?.as_secs(),
            "the authority {cert_name} expired at {}: create a new one with `kvd cert new` in another directory",
            timestamp(certificate.not_after_s)
        );

        let mut params = CertificateParams::default();
        params.distinguished_name = DistinguishedName::new();
        for attribute in &certificate.subject {
            // Skip subject attributes that cannot be converted. `sign` then detects that the issuer name differs from
            // the CA's subject, and returns an error.
            if let Some(value) = name_value(attribute) {
                params.distinguished_name.push(DnType::from_oid(&attribute.oid), value);
            }
        }
        if let Some(id) = &certificate.key_id {
            params.key_identifier_method = KeyIdMethod::PreSpecified(id.clone());
        }

        Ok(Authority { path, certificate, issuer: Issuer::new(params, key) })
    }

    /// Generates a key pair and issues a certificate for it, signed by this certificate authority.
    pub(super) fn sign(
        &self,
        name: &str,
        names: Vec<SanType>,
        usage: ExtendedKeyUsagePurpose,
    ) -> anyhow::Result<Signed> {
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
        let mut params = params(name, CERTIFICATE_DAYS)?;

        // Add an organizational unit so that the subject always differs from the issuer, because OpenSSL otherwise
        // treats the certificate as self-signed. CAs created by older versions are named `CN=kvd`, which is also a
        // likely host name.
        let unit = if usage == ExtendedKeyUsagePurpose::ServerAuth { "kvd server" } else { "kvd client" };
        params.distinguished_name.push(DnType::OrganizationalUnitName, unit);
        params.subject_alt_names = names;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![usage];
        params.use_authority_key_identifier_extension = true;

        let signed = params.signed_by(&key, &self.issuer)?;
        let parsed = Certificate::parse(signed.der()).context("the new certificate cannot be parsed")?;
        ensure!(
            parsed.issuer == self.certificate.subject,
            "cannot sign with {}, because its name repeats an attribute or has an unusual encoding: sign with the tool that \
             created it, or use another directory",
            self.path.display()
        );

        let valid_until = timestamp(parsed.not_after_s.min(self.certificate.not_after_s));
        Ok(Signed { cert: signed.pem(), key, valid_until })
    }
}

fn create(path: &Path, key_path: &Path) -> anyhow::Result<()> {
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
    // Give the CA a random name, so that a client that trusts several kvd CAs can identify the issuer of a certificate.
    let mut params = params(&format!("kvd authority {:08x}", getrandom::u32()?), AUTHORITY_DAYS)?;
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    write_key(key_path, &key, false)?;
    write(path, Readers::Everyone, &params.self_signed(&key)?.pem())
}

fn params(common_name: &str, days: u32) -> anyhow::Result<CertificateParams> {
    let mut params = CertificateParams::default();
    // Backdate the certificate by one day for clients whose clocks are slow. `not_after` is inclusive, so subtract one
    // second from the end of the validity period.
    params.not_before = date_time_ymd(1970, 1, 1) + now()? - DAY;
    params.not_after = params.not_before + days * DAY - Duration::from_secs(1);
    params.distinguished_name.push(DnType::CommonName, common_name);
    Ok(params)
}

/// Converts a name attribute, preserving its ASN.1 string type because verifiers compare names byte by byte.
fn name_value(attribute: &NameAttribute) -> Option<DnValue> {
    let text = str::from_utf8(&attribute.value).ok()?;
    match attribute.tag {
        12 => Some(DnValue::Utf8String(text.to_owned())),
        19 => text.try_into().ok().map(DnValue::PrintableString),
        20 => text.try_into().ok().map(DnValue::TeletexString),
        22 => text.try_into().ok().map(DnValue::Ia5String),
        _ => None,
    }
}
