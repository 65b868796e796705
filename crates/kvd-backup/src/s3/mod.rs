//! Keeps backups in an S3 bucket, with the requests PutObject, GetObject, DeleteObject and ListObjectsV2.
//!
//! `rusty-s3` signs each request in its URL. A URL therefore contains credentials, and must never appear in a message.

mod settings;
mod transport;

use std::ffi::OsString;
use std::time::Duration;

use bytes::Bytes;
use http::Method;
use rusty_s3::S3Action as _;
use rusty_s3::actions::ListObjectsV2;

use self::settings::Settings;
use self::transport::{Failure, Transport};
use crate::manifest::MANIFEST;
use crate::storage::Storage;
use crate::{Error, Id};

/// How long a signature is valid. Each attempt is signed anew.
const SIGNATURE_LIFETIME: Duration = Duration::from_secs(15 * 60);

pub(crate) struct S3 {
    settings: Settings,
    transport: Transport,
}

impl S3 {
    /// Opens `BUCKET/PREFIX`.
    pub(crate) fn open(path: &str, variable: &dyn Fn(&str) -> Option<OsString>) -> Result<S3, Error> {
        let settings = Settings::load(path, variable).map_err(Error::Settings)?;
        let transport = Transport::new(settings.bucket.base_url().scheme() == "https").map_err(Error::Settings)?;
        Ok(S3 { settings, transport })
    }

    fn key(&self, id: &Id, file: &str) -> String {
        format!("{}{id}/{file}", self.settings.prefix)
    }

    /// Returns the keys that start with `prefix`. A response has at most 1,000 keys.
    fn list(&self, prefix: &str) -> Result<Vec<String>, Error> {
        let Settings { bucket, credentials, .. } = &self.settings;
        let (mut keys, mut next) = (Vec::new(), None);
        loop {
            let mut request = bucket.list_objects_v2(Some(credentials));
            request.with_prefix(prefix);
            if let Some(token) = next {
                request.with_continuation_token(token);
            }
            let body = self.transport.send(&Method::GET, || request.sign(SIGNATURE_LIFETIME).into(), &Bytes::new());
            let body = body.map_err(|failure| self.explain("list", prefix, &failure))?;
            let page = str::from_utf8(&body).ok().and_then(|text| ListObjectsV2::parse_response(text).ok());
            let page = page.ok_or_else(|| self.explain("list", prefix, &Failure::NotS3))?;
            keys.extend(page.contents.into_iter().map(|object| object.key));
            next = page.next_continuation_token;
            if next.is_none() {
                return Ok(keys);
            }
        }
    }

    fn delete(&self, key: &str) -> Result<(), Error> {
        let request = self.settings.bucket.delete_object(Some(&self.settings.credentials), key);
        match self.transport.send(&Method::DELETE, || request.sign(SIGNATURE_LIFETIME).into(), &Bytes::new()) {
            Err(failure) if !failure.is_missing_key() => Err(self.explain("delete", key, &failure)),
            _ => Ok(()),
        }
    }

    fn explain(&self, verb: &str, key: &str, failure: &Failure) -> Error {
        let bucket = &self.settings.bucket;
        let endpoint = bucket.base_url().origin().ascii_serialization();
        let what = format!("cannot {verb} s3://{}/{key} at {endpoint}: {failure}", bucket.name());
        match failure {
            _ if failure.is_temporary() => Error::Unavailable(what),
            Failure::Status { region: Some(region), .. } if region != bucket.region() => {
                Error::Settings(format!("{what}; set AWS_REGION={region}"))
            }
            Failure::Status { code, .. } if code == "NoSuchBucket" => {
                Error::Settings(format!("{what}; check the bucket's name, or create the bucket"))
            }
            Failure::Status { status, .. } if matches!(status.as_u16(), 401 | 403) => {
                Error::Denied(format!("{what}; check the credentials, their permissions and this machine's clock"))
            }
            _ => Error::Storage(format!("{what}; check AWS_ENDPOINT_URL and AWS_REGION")),
        }
    }
}

impl Storage for S3 {
    fn ids(&self) -> Result<Vec<Id>, Error> {
        let prefix = &self.settings.prefix;
        let id_of = |key: &String| key.strip_prefix(prefix)?.split_once('/')?.0.parse().ok();
        Ok(self.list(prefix)?.iter().filter_map(id_of).collect())
    }

    fn read(&self, id: &Id, file: &str) -> Result<Option<Bytes>, Error> {
        let key = self.key(id, file);
        let request = self.settings.bucket.get_object(Some(&self.settings.credentials), &key);
        match self.transport.send(&Method::GET, || request.sign(SIGNATURE_LIFETIME).into(), &Bytes::new()) {
            Ok(contents) => Ok(Some(contents)),
            Err(failure) if failure.is_missing_key() => Ok(None),
            Err(failure) => Err(self.explain("read", &key, &failure)),
        }
    }

    fn write(&self, id: &Id, file: &str, contents: Bytes) -> Result<(), Error> {
        let key = self.key(id, file);
        let request = self.settings.bucket.put_object(Some(&self.settings.credentials), &key);
        let sent = self.transport.send(&Method::PUT, || request.sign(SIGNATURE_LIFETIME).into(), &contents);
        sent.map(drop).map_err(|failure| self.explain("write", &key, &failure))
    }

    fn remove(&self, id: &Id) -> Result<(), Error> {
        self.delete(&self.key(id, MANIFEST))?;
        self.list(&self.key(id, ""))?.iter().try_for_each(|key| self.delete(key))
    }
}
