//! Finds the endpoint, the region and the certificate authorities, in the variables that the AWS command line uses.
//!
//! An error never quotes a value, because a user may have put a secret in the wrong place.

use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};

use kvd_types::text::decode_utf8;
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey, Checksum};
use object_store::{Certificate, ClientOptions};
use url::Url;

const DEFAULT_REGION: &str = "us-east-1";

/// The domains of Amazon's separate clouds, by the start of their regions' names.
const DOMAINS: [(&str, &str); 6] = [
    ("cn-", "amazonaws.com.cn"),
    ("eusc-", "amazonaws.eu"),
    ("us-iso-", "c2s.ic.gov"),
    ("us-isob-", "sc2s.sgov.gov"),
    ("us-isof-", "csp.hci.ic.gov"),
    ("eu-isoe-", "cloud.adc-e.uk"),
];

/// Returns the host name of one of Amazon's services.
fn amazon_host(service: &str, region: &str) -> String {
    let separate = DOMAINS.into_iter().find(|(start, _)| region.starts_with(start));
    format!("{service}.{region}.{}", separate.map_or("amazonaws.com", |(_, domain)| domain))
}

/// Looks up environment variables. An empty variable counts as unset.
pub(super) struct Variables<'v>(pub(super) &'v dyn Fn(&str) -> Option<OsString>);

impl Variables<'_> {
    pub(super) fn text(&self, name: &str) -> Option<String> {
        let value = self.0(name)?;
        Some(value.to_string_lossy().trim().to_owned()).filter(|text| !text.is_empty())
    }

    pub(super) fn path(&self, name: &str) -> Option<PathBuf> {
        self.0(name).filter(|value| !value.is_empty()).map(PathBuf::from)
    }

    /// Returns two variables that must be set together.
    pub(super) fn pair(&self, first: &str, second: &str) -> Result<Option<(String, String)>, String> {
        match (self.text(first), self.text(second)) {
            (Some(first), Some(second)) => Ok(Some((first, second))),
            (None, None) => Ok(None),
            _ => Err(format!("set both {first} and {second}, or neither")),
        }
    }
}

pub(super) struct Settings {
    pub(super) bucket: String,
    /// The directory of the backups.
    pub(super) prefix: object_store::path::Path,
    pub(super) region: String,
    pub(super) endpoint: Url,
    /// Whether the endpoint's host name includes the bucket.
    is_virtual_host: bool,
    is_amazon: bool,
}

fn is_name(name: &str) -> bool {
    !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(&byte))
}

impl Settings {
    /// Returns the settings for `BUCKET/PREFIX`.
    pub(super) fn load(path: &str, variables: &Variables<'_>) -> Result<Settings, String> {
        let (bucket, prefix) = path.split_once('/').unwrap_or((path, ""));
        if !is_name(bucket) {
            return Err("expected s3://BUCKET/PREFIX, without a port or credentials".to_owned());
        }

        let segments: Vec<_> = prefix.split('/').filter(|segment| !segment.is_empty()).collect();
        let prefix = object_store::path::Path::parse(segments.join("/"))
            .map_err(|_| "the prefix of an S3 location cannot contain `.`, `..` or control characters")?;

        let region = variables.text("AWS_REGION").or(variables.text("AWS_DEFAULT_REGION"));
        let region = region.unwrap_or(DEFAULT_REGION.to_owned());
        if !is_name(&region) {
            return Err("AWS_REGION must be the name of a region, such as eu-west-1".to_owned());
        }

        let custom_endpoint = variables.text("AWS_ENDPOINT_URL_S3").or(variables.text("AWS_ENDPOINT_URL"));
        let is_amazon = custom_endpoint.is_none();
        // Amazon's certificates do not cover a host name with additional dots.
        let is_virtual_host = is_amazon && !bucket.contains('.');
        let endpoint = custom_endpoint.unwrap_or_else(|| {
            let host = amazon_host("s3", &region);
            if is_virtual_host { format!("https://{bucket}.{host}") } else { format!("https://{host}") }
        });
        let endpoint = Url::parse(&endpoint)
            .ok()
            .filter(|url| matches!(url.scheme(), "http" | "https") && !endpoint.contains('@'))
            .ok_or("check the bucket's name and AWS_ENDPOINT_URL, which must be http(s)://HOST[:PORT]")?;

        Ok(Settings { bucket: bucket.to_owned(), prefix, region, endpoint, is_virtual_host, is_amazon })
    }

    /// Returns a builder without credentials. `needs_tls` says whether the source of the credentials uses TLS.
    pub(super) fn builder(&self, variables: &Variables<'_>, needs_tls: bool) -> Result<AmazonS3Builder, String> {
        // The module `http` has its own time limits, which depend on the size of the request.
        let options = ClientOptions::new().with_timeout_disabled().with_allow_http(true);
        let options = match variables.path("AWS_CA_BUNDLE") {
            _ if !needs_tls && self.endpoint.scheme() == "http" => options.with_no_system_certificates(true),
            Some(file) => {
                // The bundle replaces the system's certificate authorities, but not those that `SSL_CERT_FILE` names.
                let options = options.with_no_system_certificates(variables.path("SSL_CERT_FILE").is_none());
                trust_file(options, &file).map_err(|reason| format!("cannot use AWS_CA_BUNDLE: {reason}"))?
            }
            None => trust_system(options)?,
        };

        let token_service = format!("https://{}", amazon_host("sts", &self.region));
        let builder = AmazonS3Builder::new()
            .with_bucket_name(&self.bucket)
            .with_region(&self.region)
            .with_endpoint(self.endpoint.as_str().trim_end_matches('/'))
            .with_virtual_hosted_style_request(self.is_virtual_host)
            .with_config(AmazonS3ConfigKey::StsEndpoint, token_service)
            .with_client_options(options)
            // Google Cloud Storage has no DeleteObjects.
            .with_disable_bulk_delete(true);

        // Every upload's signature covers its SHA-256. Amazon also stores a checksum, but some other servers reject its header.
        Ok(if self.is_amazon { builder.with_checksum_algorithm(Checksum::SHA256) } else { builder })
    }
}

/// Trusts the certificate authorities in a PEM file.
fn trust_file(options: ClientOptions, file: &Path) -> Result<ClientOptions, String> {
    let bytes = fs::read(file).map_err(|error| error.to_string())?;
    let text = decode_utf8(&bytes).map_err(|error| error.to_string())?;

    let certificates = Certificate::from_pem_bundle(text.as_bytes()).ok().filter(|found| !found.is_empty());
    let certificates = certificates.ok_or("expected a file with certificates in the PEM format")?;
    Ok(certificates.into_iter().fold(options, ClientOptions::with_root_certificate))
}

/// Checks that the system, or `SSL_CERT_FILE`, has certificate authorities. The client trusts those by default.
fn trust_system(options: ClientOptions) -> Result<ClientOptions, String> {
    if rustls_native_certs::load_native_certs().certs.is_empty() {
        return Err("no trusted certificate authority was found: install ca-certificates, or set AWS_CA_BUNDLE".into());
    }
    Ok(options)
}

/// Calls `work` with the variables in `text`, which has the form `NAME=VALUE NAME=VALUE`.
#[cfg(test)]
pub(super) fn with_variables<T>(text: &str, work: impl FnOnce(&Variables<'_>) -> T) -> T {
    let values: std::collections::HashMap<_, _> = text.split(' ').filter_map(|pair| pair.split_once('=')).collect();
    work(&Variables(&|name| values.get(name).map(OsString::from)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn load(path: &str, variables: &str) -> Result<Settings, String> {
        with_variables(variables, |variables| Settings::load(path, variables))
    }

    #[test]
    fn location_and_variables_determine_the_endpoint() {
        for (path, variables, endpoint, prefix) in [
            ("logs", "", "https://logs.s3.us-east-1.amazonaws.com/", ""),
            ("logs//a b/", "AWS_REGION=eu-west-1", "https://logs.s3.eu-west-1.amazonaws.com/", "a b"),
            ("logs", "AWS_REGION=cn-north-1", "https://logs.s3.cn-north-1.amazonaws.com.cn/", ""),
            ("my.logs", "AWS_REGION=cn-northwest-1", "https://s3.cn-northwest-1.amazonaws.com.cn/", ""),
            ("logs", "AWS_REGION=eusc-de-east-1", "https://logs.s3.eusc-de-east-1.amazonaws.eu/", ""),
            ("logs", "AWS_REGION=us-gov-west-1", "https://logs.s3.us-gov-west-1.amazonaws.com/", ""),
            ("my.logs/a", "", "https://s3.us-east-1.amazonaws.com/", "a"),
            ("logs/a//%20", "AWS_ENDPOINT_URL=http://localhost:8333", "http://localhost:8333/", "a/%20"),
        ] {
            let settings = load(path, variables).unwrap();
            assert_eq!((settings.endpoint.as_str(), settings.prefix.as_ref()), (endpoint, prefix));
        }
    }

    #[test]
    fn token_service_is_in_the_domain_of_the_region() {
        with_variables("AWS_REGION=cn-north-1 AWS_ENDPOINT_URL=http://localhost", |variables| {
            let builder = Settings::load("logs", variables).unwrap().builder(variables, false).unwrap();
            let endpoint = builder.get_config_value(&AmazonS3ConfigKey::StsEndpoint);
            assert_eq!(endpoint.as_deref(), Some("https://sts.cn-north-1.amazonaws.com.cn"));
        });
    }

    #[test]
    fn only_amazon_is_asked_to_store_a_checksum() {
        for (variables, expected) in [("", Some("sha256")), ("AWS_ENDPOINT_URL=http://localhost:8333", None)] {
            let settings =
                Settings { endpoint: "http://localhost".parse().unwrap(), ..load("logs", variables).unwrap() };
            let builder = with_variables(variables, |variables| settings.builder(variables, false)).unwrap();
            assert_eq!(builder.get_config_value(&AmazonS3ConfigKey::Checksum).as_deref(), expected);
        }
    }

    #[test]
    fn errors_name_the_setting_and_quote_no_secret() {
        for (path, variables, expected) in [
            ("key:hunter2@logs", "", "without a port or credentials"),
            ("logs/../a", "", "cannot contain"),
            ("logs", "AWS_ENDPOINT_URL=https://key:hunter2@host", "AWS_ENDPOINT_URL"),
            ("logs", "AWS_ENDPOINT_URL=localhost:8333", "AWS_ENDPOINT_URL"),
            ("logs", "AWS_REGION=hunter2/", "AWS_REGION"),
        ] {
            let error = load(path, variables).err().unwrap();
            assert!(error.contains(expected) && !error.contains("hunter2"), "{error}");
        }
    }
}
