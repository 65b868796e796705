//! Parses the fields of an X.509 certificate (RFC 5280, section 4.1) that rustls does not expose. It does not verify
//! the certificate.

use std::net::IpAddr;

use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, Error};
use yasna::models::{ObjectIdentifier, TaggedDerValue};
use yasna::tags::TAG_UTCTIME;
use yasna::{ASN1Result, BERReader, Tag};

const COMMON_NAME: &[u64] = &[2, 5, 4, 3];
const SUBJECT_KEY_ID: &[u64] = &[2, 5, 29, 14];
const SUBJECT_ALT_NAME: &[u64] = &[2, 5, 29, 17];
const EXTENDED_KEY_USAGE: &[u64] = &[2, 5, 29, 37];
const SERVER_AUTH: &[u64] = &[1, 3, 6, 1, 5, 5, 7, 3, 1];

/// A parsed certificate.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Certificate {
    /// The complete certificate in DER.
    pub der: CertificateDer<'static>,
    /// The issuer's distinguished name.
    pub issuer: Vec<NameAttribute>,
    /// The subject's distinguished name.
    pub subject: Vec<NameAttribute>,
    /// The start of the validity period, in seconds since the Unix epoch.
    pub not_before_s: u64,
    /// The inclusive end of the validity period, in seconds since the Unix epoch.
    pub not_after_s: u64,
    /// The SubjectPublicKeyInfo, in DER.
    pub public_key: Vec<u8>,
    /// The subject key identifier.
    pub key_id: Option<Vec<u8>>,
    /// The DNS names and IP addresses in the subjectAltName extension, or `None` without that extension.
    pub alt_names: Option<Vec<String>>,
    /// Whether the certificate may be used by a TLS server. This is false if its extended key usage lacks serverAuth.
    allows_server_auth: bool,
}

/// A part of a distinguished name, such as `CN=db1`.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct NameAttribute {
    /// The object identifier of the attribute's type.
    pub oid: Vec<u64>,
    /// The ASN.1 tag number of the value's string type.
    pub tag: u64,
    /// The encoded string.
    pub value: Vec<u8>,
}

impl Certificate {
    /// Parses a DER-encoded X.509 certificate. Returns `None` if `der` is not a certificate.
    pub fn parse(der: &CertificateDer<'_>) -> Option<Certificate> {
        // Parse as BER, because some certificate authorities explicitly encode default values, which DER forbids.
        let parsed = yasna::parse_ber(der, |reader| {
            reader.read_sequence(|signed| {
                let certificate = read_fields(signed.next(), der)?;
                let _algorithm = signed.next().read_der()?;
                let _signature = signed.next().read_der()?;
                Ok(certificate)
            })
        });
        parsed.ok()
    }

    /// Returns whether the issuer and the subject are the same, as in a self-signed certificate.
    pub fn is_self_issued(&self) -> bool {
        self.issuer == self.subject
    }

    /// Returns the subject's common name.
    pub fn common_name(&self) -> Option<&str> {
        let attribute = self.subject.iter().rfind(|attribute| attribute.oid == COMMON_NAME)?;
        str::from_utf8(&attribute.value).ok()
    }

    /// Returns the host names and IP addresses that the certificate is valid for. The common name is used only for a
    /// self-signed certificate without subjectAltName, which is what `openssl req -x509` creates by default.
    pub fn hosts(&self) -> Vec<&str> {
        match &self.alt_names {
            Some(names) => names.iter().map(String::as_str).collect(),
            None if self.is_self_issued() => self.common_name().into_iter().collect(),
            None => Vec::new(),
        }
    }

    /// Checks that `host` matches one of [`hosts`](Self::hosts). Also fails if rustls cannot parse the certificate.
    pub fn check_host(&self, host: &ServerName<'_>) -> Result<(), Error> {
        let parsed = ParsedCertificate::try_from(&self.der)?;
        if self.alt_names.is_none() && self.hosts().iter().any(|name| name.eq_ignore_ascii_case(&host.to_str())) {
            return Ok(());
        }
        rustls::client::verify_server_name(&parsed, host)
    }

    /// Checks the validity period, the purpose and the host of a server certificate that the user trusts directly.
    pub fn check_trusted_server(&self, host: &ServerName<'_>, now: UnixTime) -> Result<(), Error> {
        if now.as_secs() < self.not_before_s {
            return Err(CertificateError::NotValidYet.into());
        }
        if now.as_secs() > self.not_after_s {
            return Err(CertificateError::Expired.into());
        }
        if !self.allows_server_auth {
            return Err(CertificateError::InvalidPurpose.into());
        }
        self.check_host(host)
    }

    fn add_extension(&mut self, oid: &[u64], value: &[u8]) -> ASN1Result<()> {
        yasna::parse_ber(value, |reader| {
            match oid {
                SUBJECT_KEY_ID => self.key_id = Some(reader.read_bytes()?),
                SUBJECT_ALT_NAME => {
                    let names = reader.collect_sequence_of(|name| name.read_tagged_der())?;
                    self.alt_names = Some(names.iter().filter_map(host).collect());
                }
                _ => {
                    let purposes = reader.collect_sequence_of(|purpose| purpose.read_oid())?;
                    self.allows_server_auth = purposes.contains(&ObjectIdentifier::from_slice(SERVER_AUTH));
                }
            }
            Ok(())
        })
    }
}

/// Parses the TBSCertificate structure, which is the signed part of an X.509 certificate.
fn read_fields(reader: BERReader<'_, '_>, der: &CertificateDer<'_>) -> ASN1Result<Certificate> {
    reader.read_sequence(|fields| {
        let _version = fields.read_optional(|field| field.read_tagged(Tag::context(0), |version| version.read_u8()))?;
        let _serial = fields.next().read_der()?;
        let _algorithm = fields.next().read_der()?;
        let issuer = read_name(fields.next())?;
        let (not_before_s, not_after_s) =
            fields.next().read_sequence(|validity| Ok((read_time(validity.next())?, read_time(validity.next())?)))?;
        let mut certificate = Certificate {
            der: der.clone().into_owned(),
            issuer,
            not_before_s,
            not_after_s,
            subject: read_name(fields.next())?,
            public_key: fields.next().read_der()?,
            key_id: None,
            alt_names: None,
            allows_server_auth: true,
        };

        while let Some(field) = fields.read_optional(|field| field.read_tagged_der())? {
            if field.tag() == Tag::context(3) {
                yasna::parse_ber(field.value(), |list| {
                    list.read_sequence_of(|extension| read_extension(extension, &mut certificate))
                })?;
            }
        }
        Ok(certificate)
    })
}

fn read_extension(reader: BERReader<'_, '_>, certificate: &mut Certificate) -> ASN1Result<()> {
    reader.read_sequence(|extension| {
        let oid = extension.next().read_oid()?;
        let _is_critical = extension.read_optional(|flag| flag.read_bool())?;
        let value = extension.next().read_bytes()?;
        match oid.components().as_slice() {
            oid @ (SUBJECT_KEY_ID | SUBJECT_ALT_NAME | EXTENDED_KEY_USAGE) => certificate.add_extension(oid, &value),
            _ => Ok(()),
        }
    })
}

fn read_name(reader: BERReader<'_, '_>) -> ASN1Result<Vec<NameAttribute>> {
    let sets = reader.collect_sequence_of(|set| {
        set.collect_set_of(|attribute| {
            attribute.read_sequence(|pair| {
                let oid = pair.next().read_oid()?;
                let value = pair.next().read_tagged_der()?;
                Ok(NameAttribute {
                    oid: oid.components().clone(),
                    tag: value.tag().tag_number,
                    value: value.value().to_vec(),
                })
            })
        })
    })?;
    Ok(sets.concat())
}

/// Parses an ASN.1 time as seconds since the Unix epoch. Times before 1970 become 0.
fn read_time(reader: BERReader<'_, '_>) -> ASN1Result<u64> {
    let seconds = match reader.lookahead_tag()? {
        TAG_UTCTIME => reader.read_utctime()?.datetime().unix_timestamp(),
        _ => reader.read_generalized_time()?.datetime().unix_timestamp(),
    };
    Ok(u64::try_from(seconds).unwrap_or(0))
}

/// Returns a GeneralName as text if it is a DNS name or an IP address.
fn host(name: &TaggedDerValue) -> Option<String> {
    let value = name.value();
    if name.tag() == Tag::context(2) {
        return Some(value.escape_ascii().to_string());
    }
    if name.tag() != Tag::context(7) {
        return None;
    }

    let address =
        <[u8; 4]>::try_from(value).map(IpAddr::from).or_else(|_| <[u8; 16]>::try_from(value).map(IpAddr::from));
    address.ok().map(|address| address.to_string())
}
