//! Chooses the source of the credentials, from the variables and the file that the AWS command line uses.
//!
//! An error never quotes a value, because a user may have put a secret in the wrong place.

use std::collections::HashMap;
use std::fs;
use std::path::{Path, PathBuf};

use kvd_types::text::decode_utf8;
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey as Setting};

use super::settings::Variables;

pub(super) const SET_CREDENTIALS: &str =
    "set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or AWS_SHARED_CREDENTIALS_FILE";

/// A source of credentials, in the order of precedence.
#[cfg_attr(test, derive(Debug, PartialEq))]
pub(super) enum Credentials {
    Keys {
        key: String,
        secret: String,
        token: Option<String>,
    },
    /// IAM roles for service accounts (IRSA).
    WebIdentity {
        token_file: String,
        role: String,
        session: Option<String>,
        endpoint: Option<String>,
    },
    /// The role of an ECS task.
    Task {
        path: String,
    },
    /// EKS Pod Identity.
    PodIdentity {
        url: String,
        token_file: String,
    },
    /// The role of an EC2 instance.
    Instance {
        endpoint: Option<String>,
    },
}

impl Credentials {
    pub(super) fn find(variables: &Variables<'_>) -> Result<Credentials, String> {
        if let Some((key, secret)) = variables.pair("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY")? {
            return Ok(Credentials::Keys { key, secret, token: variables.text("AWS_SESSION_TOKEN") });
        }

        let named_file = variables.text("AWS_SHARED_CREDENTIALS_FILE").map(PathBuf::from);
        let default_file = variables.path("HOME").map(|home| home.join(".aws/credentials"));
        if let Some(file) = named_file.or(default_file.filter(|file| file.exists())) {
            let profile = variables.text("AWS_PROFILE").unwrap_or("default".to_owned());
            return read_file(&file, &profile)
                .map_err(|reason| format!("cannot use the credentials in {}: {reason}", file.display()));
        }

        if let Some((token_file, role)) = variables.pair("AWS_WEB_IDENTITY_TOKEN_FILE", "AWS_ROLE_ARN")? {
            let session = variables.text("AWS_ROLE_SESSION_NAME");
            let endpoint = variables.text("AWS_ENDPOINT_URL_STS");
            return Ok(Credentials::WebIdentity { token_file, role, session, endpoint });
        }
        if let Some(path) = variables.text("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI") {
            return Ok(Credentials::Task { path });
        }
        let pod = variables.pair("AWS_CONTAINER_CREDENTIALS_FULL_URI", "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE")?;
        if let Some((url, token_file)) = pod {
            return Ok(Credentials::PodIdentity { url, token_file });
        }

        if variables.text("AWS_EC2_METADATA_DISABLED").is_some_and(|text| text.eq_ignore_ascii_case("true")) {
            return Err(format!("there are no credentials for S3: {SET_CREDENTIALS}"));
        }
        let endpoint = variables.text("AWS_EC2_METADATA_SERVICE_ENDPOINT").or(variables.text("AWS_METADATA_ENDPOINT"));
        Ok(Credentials::Instance { endpoint: endpoint.map(|url| url.trim_end_matches('/').to_owned()) })
    }

    /// Returns whether fetching the credentials needs certificate authorities.
    pub(super) fn uses_tls(&self) -> bool {
        match self {
            Credentials::WebIdentity { .. } => true,
            Credentials::PodIdentity { url, .. } => url.starts_with("https:"),
            Credentials::Keys { .. } | Credentials::Task { .. } | Credentials::Instance { .. } => false,
        }
    }

    /// Names the service that issues the credentials.
    pub(super) fn source(&self) -> &'static str {
        match self {
            Credentials::Keys { .. } => "the settings",
            Credentials::WebIdentity { .. } => "the Security Token Service",
            Credentials::Task { .. } => "the ECS agent",
            Credentials::PodIdentity { .. } => "the Pod Identity agent",
            Credentials::Instance { .. } => "the instance metadata service",
        }
    }

    pub(super) fn configure(&self, mut builder: AmazonS3Builder) -> AmazonS3Builder {
        let settings = match self {
            Credentials::Keys { key, secret, token } => vec![
                (Setting::AccessKeyId, Some(key)),
                (Setting::SecretAccessKey, Some(secret)),
                (Setting::Token, token.as_ref()),
            ],
            Credentials::WebIdentity { token_file, role, session, endpoint } => vec![
                (Setting::WebIdentityTokenFile, Some(token_file)),
                (Setting::RoleArn, Some(role)),
                (Setting::RoleSessionName, session.as_ref()),
                (Setting::StsEndpoint, endpoint.as_ref()),
            ],
            Credentials::Task { path } => vec![(Setting::ContainerCredentialsRelativeUri, Some(path))],
            Credentials::PodIdentity { url, token_file } => vec![
                (Setting::ContainerCredentialsFullUri, Some(url)),
                (Setting::ContainerAuthorizationTokenFile, Some(token_file)),
            ],
            Credentials::Instance { endpoint } => vec![(Setting::MetadataEndpoint, endpoint.as_ref())],
        };

        for (setting, value) in settings {
            if let Some(value) = value {
                builder = builder.with_config(setting, value);
            }
        }
        builder
    }
}

fn read_file(file: &Path, profile: &str) -> Result<Credentials, String> {
    let bytes = fs::read(file).map_err(|error| error.to_string())?;
    let text = decode_utf8(&bytes).map_err(|error| error.to_string())?;
    parse_file(&text, profile)
}

/// Reads one section of an INI file.
fn parse_file(text: &str, profile: &str) -> Result<Credentials, String> {
    let mut section = None;
    let mut values = HashMap::new();
    for line in text.split(['\r', '\n']).map(str::trim) {
        if let Some((name, _comment)) = line.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
            section = Some(name.trim());
        } else if section == Some(profile)
            && let Some((name, value)) = line.split_once('=')
        {
            values.insert(name.trim().to_ascii_lowercase(), value.trim().to_owned());
        }
    }

    let mut take = |name: &str| {
        let value = values.remove(name).filter(|value| !value.is_empty());
        value.ok_or_else(|| format!("expected a line `{name} = VALUE` in the section [{profile}]"))
    };
    Ok(Credentials::Keys {
        key: take("aws_access_key_id")?,
        secret: take("aws_secret_access_key")?,
        token: take("aws_session_token").ok(),
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::super::settings::with_variables;
    use super::*;

    #[test]
    fn errors_name_the_setting_and_quote_no_secret() {
        for (variables, expected) in [
            ("AWS_SECRET_ACCESS_KEY=hunter2", "set both"),
            ("AWS_CONTAINER_CREDENTIALS_FULL_URI=http://hunter2", "set both"),
            ("AWS_EC2_METADATA_DISABLED=true", "there are no credentials"),
            ("AWS_SHARED_CREDENTIALS_FILE=/dev/null", "in the section [default]"),
        ] {
            let error = with_variables(variables, Credentials::find).unwrap_err();
            assert!(error.contains(expected) && !error.contains("hunter2"), "{error}");
        }
    }

    #[test]
    fn role_of_an_ecs_task_precedes_that_of_the_instance() {
        let found = with_variables("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI=/task", Credentials::find).unwrap();
        let builder = found.configure(AmazonS3Builder::new());
        assert_eq!(builder.get_config_value(&Setting::ContainerCredentialsRelativeUri).as_deref(), Some("/task"));
    }

    #[test]
    fn credentials_file_is_read_as_people_save_it() {
        let text = "[default]\naws_access_key_id=other\n\n[ ops ] # backups\n# aws_session_token = old\n\
                    AWS_ACCESS_KEY_ID = key\naws_secret_access_key = a/b=\n";
        let windows = format!("\u{feff}{}", text.replace('\n', "\r\n"));
        let utf16 = windows.encode_utf16().flat_map(u16::to_le_bytes).collect();

        for bytes in [text.into(), windows.into_bytes(), utf16] {
            let file = tempfile::NamedTempFile::new().unwrap();
            fs::write::<_, Vec<u8>>(&file, bytes).unwrap();
            let expected = Credentials::Keys { key: "key".into(), secret: "a/b=".into(), token: None };
            assert_eq!(read_file(file.path(), "ops"), Ok(expected));
        }
    }

    proptest! {
        #[test]
        fn malformed_file_is_never_quoted(text in r"(\[default\]|aws_access_key_id|hunter2|[\[\]= \r\né]){0,20}") {
            let error = parse_file(&text, "default").unwrap_err();
            prop_assert!(!error.contains("hunter2"));
        }
    }
}
