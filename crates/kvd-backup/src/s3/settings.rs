//! Finds the endpoint, the region and the credentials, in the variables and the file that the AWS command line uses.
//!
//! An error never quotes a value, because a user may have put a secret in the wrong place.

use std::collections::HashMap;
use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};

use kvd_wire::text::decode_utf8;
use rusty_s3::{Bucket, Credentials, UrlStyle};

const DEFAULT_REGION: &str = "us-east-1";

const SET_CREDENTIALS: &str = "set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or AWS_SHARED_CREDENTIALS_FILE";

pub(super) struct Settings {
    pub(super) bucket: Bucket,
    /// The start of every key. It is empty or ends with a slash.
    pub(super) prefix: String,
    pub(super) credentials: Credentials,
}

impl Settings {
    /// Returns the settings for `BUCKET/PREFIX`.
    pub(super) fn load(path: &str, variable: &dyn Fn(&str) -> Option<OsString>) -> Result<Settings, String> {
        let text =
            |name: &str| Some(variable(name)?.to_string_lossy().trim().to_owned()).filter(|text| !text.is_empty());
        let is_name = |name: &str| {
            !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(&byte))
        };
        let (name, prefix) = path.split_once('/').unwrap_or((path, ""));
        if !is_name(name) {
            return Err(format!("expected s3://BUCKET/PREFIX, without a port or credentials; {SET_CREDENTIALS}"));
        }
        let segments = prefix.split('/').filter(|segment| !segment.is_empty());
        // A URL cannot express these segments.
        if segments.clone().any(|segment| matches!(segment, "." | "..")) {
            return Err("the prefix of an S3 location cannot contain `.` or `..`".to_owned());
        }
        let prefix = segments.map(|segment| format!("{segment}/")).collect();

        let region = text("AWS_REGION").or_else(|| text("AWS_DEFAULT_REGION")).unwrap_or(DEFAULT_REGION.to_owned());
        if !is_name(&region) {
            return Err("AWS_REGION must be the name of a region, such as eu-west-1".to_owned());
        }
        let amazon = format!("https://s3.{region}.amazonaws.com");
        let (endpoint, style) = match text("AWS_ENDPOINT_URL_S3").or_else(|| text("AWS_ENDPOINT_URL")) {
            Some(endpoint) => (endpoint, UrlStyle::Path),
            // Amazon's certificates do not cover a host name with additional dots.
            None if name.contains('.') => (amazon, UrlStyle::Path),
            None => (amazon, UrlStyle::VirtualHost),
        };
        let bucket = endpoint.parse().ok().filter(|_| !endpoint.contains('@'));
        let bucket = bucket.and_then(|url| Bucket::new(url, style, name.to_owned(), region).ok());
        let bucket =
            bucket.ok_or("check the bucket's name and AWS_ENDPOINT_URL, which must be http(s)://HOST[:PORT]")?;

        let credentials = match (text("AWS_ACCESS_KEY_ID"), text("AWS_SECRET_ACCESS_KEY")) {
            (Some(key), Some(secret)) => credentials(key, secret, text("AWS_SESSION_TOKEN")),
            (None, None) => {
                let usual = || variable("HOME").map(|home| Path::new(&home).join(".aws/credentials"));
                let named = text("AWS_SHARED_CREDENTIALS_FILE").map(PathBuf::from);
                let file = named.or_else(|| usual().filter(|file| file.exists()));
                let file = file.ok_or_else(|| format!("there are no credentials for S3: {SET_CREDENTIALS}"))?;
                read_credentials(&file, text("AWS_PROFILE").as_deref().unwrap_or("default"))
                    .map_err(|why| format!("cannot use the credentials in {}: {why}", file.display()))?
            }
            _ => return Err("set both AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or neither".to_owned()),
        };
        Ok(Settings { bucket, prefix, credentials })
    }
}

fn credentials(key: String, secret: String, token: Option<String>) -> Credentials {
    match token {
        Some(token) => Credentials::new_with_token(key, secret, token),
        None => Credentials::new(key, secret),
    }
}

fn read_credentials(file: &Path, profile: &str) -> Result<Credentials, String> {
    let bytes = fs::read(file).map_err(|error| error.to_string())?;
    parse_credentials(&decode_utf8(&bytes).map_err(|error| error.to_string())?, profile)
}

/// Reads one section of an INI file.
fn parse_credentials(text: &str, profile: &str) -> Result<Credentials, String> {
    let (mut section, mut values) = (None, HashMap::new());
    for line in text.split(['\r', '\n']).map(str::trim) {
        if let Some((name, _comment)) = line.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
            section = Some(name.trim());
        } else if let Some((name, value)) = line.split_once('=').filter(|_| section == Some(profile)) {
            values.insert(name.trim().to_ascii_lowercase(), value.trim().to_owned());
        }
    }
    let mut take = |name: &str| {
        let value = values.remove(name).filter(|value| !value.is_empty());
        value.ok_or_else(|| format!("expected a line `{name} = VALUE` in the section [{profile}]"))
    };
    Ok(credentials(take("aws_access_key_id")?, take("aws_secret_access_key")?, take("aws_session_token").ok()))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const KEYS: &str = "AWS_ACCESS_KEY_ID=key AWS_SECRET_ACCESS_KEY=hunter2";

    /// `variables` has the form `NAME=VALUE NAME=VALUE`.
    fn load(path: &str, variables: &str) -> Result<Settings, String> {
        let variables: HashMap<_, _> = variables.split(' ').filter_map(|pair| pair.split_once('=')).collect();
        Settings::load(path, &|name| variables.get(name).map(OsString::from))
    }

    #[test]
    fn location_and_variables_determine_the_url() {
        for (path, variables, expected) in [
            ("logs", "", "https://logs.s3.us-east-1.amazonaws.com/x"),
            ("logs//a b/", "AWS_REGION=eu-west-1", "https://logs.s3.eu-west-1.amazonaws.com/a%20b/x"),
            ("my.logs/a", "", "https://s3.us-east-1.amazonaws.com/my.logs/a/x"),
            ("logs/a", "AWS_ENDPOINT_URL=http://localhost:8333", "http://localhost:8333/logs/a/x"),
        ] {
            let settings = load(path, &format!("{KEYS} {variables}")).unwrap();
            assert_eq!(settings.bucket.object_url(&format!("{}x", settings.prefix)).as_str(), expected);
        }
    }

    #[test]
    fn errors_name_the_setting_and_quote_no_secret() {
        for (path, variables, expected) in [
            ("key:hunter2@logs", KEYS, "without a port or credentials"),
            ("logs/../a", KEYS, "cannot contain"),
            ("logs", "AWS_ENDPOINT_URL=https://key:hunter2@host", "AWS_ENDPOINT_URL"),
            ("logs", "AWS_ENDPOINT_URL=localhost:8333", "AWS_ENDPOINT_URL"),
            ("logs", "AWS_REGION=hunter2/", "AWS_REGION"),
            ("logs", "AWS_SECRET_ACCESS_KEY=hunter2", "set both"),
            ("logs", "", "there are no credentials"),
            ("logs", "AWS_SHARED_CREDENTIALS_FILE=/dev/null", "in the section [default]"),
        ] {
            let error = load(path, variables).err().unwrap();
            assert!(error.contains(expected) && !error.contains("hunter2"), "{error}");
        }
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
            let found = read_credentials(file.path(), "ops").unwrap();
            assert_eq!((found.key(), found.secret(), found.token()), ("key", "a/b=", None));
        }
    }

    proptest! {
        #[test]
        fn malformed_file_is_never_quoted(text in r"(\[default\]|aws_access_key_id|hunter2|[\[\]= \r\né]){0,20}") {
            let error = parse_credentials(&text, "default").err().unwrap();
            prop_assert!(!error.contains("hunter2"));
        }
    }
}
