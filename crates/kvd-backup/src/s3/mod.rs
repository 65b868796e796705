//! Keeps backups in an S3 bucket, with the requests PutObject, GetObject, DeleteObject and ListObjectsV2 of `object_store`.
//!
//! | Module | Purpose |
//! |---|---|
//! | `settings` | The endpoint, the region and the certificate authorities |
//! | `credentials` | The source of the credentials |
//! | `http` | Time limits, and errors that contain no secret |

mod credentials;
mod http;
mod settings;

use std::ffi::OsString;
use std::time::Duration;

use bytes::Bytes;
use futures_util::TryStreamExt as _;
use object_store::aws::AmazonS3;
use object_store::list::{PaginatedListOptions, PaginatedListStore as _};
use object_store::path::Path;
use object_store::{BackoffConfig, ObjectStore as _, ObjectStoreExt as _, RetryConfig};
use tokio::runtime::Runtime;

use self::credentials::{Credentials, SET_CREDENTIALS};
use self::http::{Connector, Failure};
use self::settings::{Settings, Variables};
use crate::manifest::MANIFEST;
use crate::storage::Storage;
use crate::{Error, Id};

/// Each request is sent up to five times.
const RETRIES: RetryConfig = RetryConfig {
    max_retries: 4,
    backoff: BackoffConfig { init_backoff: Duration::from_millis(250), max_backoff: Duration::from_secs(2), base: 2.0 },
    // A signature is valid for 15 minutes.
    retry_timeout: Duration::from_secs(10 * 60),
};

/// The code of a missing object. The status 404 is not sufficient, because a missing bucket or a proxy's error must not make a
/// backup look incomplete.
const NO_SUCH_KEY: &str = "NoSuchKey";

/// The code of an object in an archive storage class.
const ARCHIVED: &str = "InvalidObjectState";

pub(crate) struct S3 {
    settings: Settings,
    credentials: Credentials,
    bucket: AmazonS3,
    runtime: Runtime,
}

impl S3 {
    /// Opens `BUCKET/PREFIX`.
    pub(crate) fn open(path: &str, variable: &dyn Fn(&str) -> Option<OsString>) -> Result<S3, Error> {
        let variables = Variables(variable);
        let settings = Settings::load(path, &variables).map_err(Error::Settings)?;
        let credentials = Credentials::find(&variables).map_err(Error::Settings)?;

        let builder = settings.builder(&variables, credentials.uses_tls()).map_err(Error::Settings)?;
        let builder = credentials.configure(builder).with_retry(RETRIES).with_http_connector(Connector);
        let bucket =
            builder.build().map_err(|error| Error::Settings(format!("cannot create an S3 client: {error}")))?;

        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(|error| Error::Settings(format!("cannot create a runtime: {error}")))?;
        Ok(S3 { settings, credentials, bucket, runtime })
    }

    fn directory(&self, id: &Id) -> Path {
        self.settings.prefix.clone().join(id.to_string())
    }

    /// Runs a request. The inner error is the request's own, and the outer error means that there are no credentials.
    fn run<T>(&self, request: impl Future<Output = object_store::Result<T>>) -> Result<Result<T, Failure>, Error> {
        self.runtime.block_on(async {
            // The provider caches the credentials until they are about to expire.
            self.bucket.credentials().get_credential().await.map_err(|error| self.explain_credentials(&error))?;
            Ok(request.await.map_err(|error| Failure::of(&error)))
        })
    }

    /// Lists the backups whose IDs begin with `start`.
    async fn list_ids(&self, start: &str) -> object_store::Result<Vec<Id>> {
        let prefix = match self.settings.prefix.as_ref() {
            "" => start.to_owned(),
            directory => format!("{directory}/{start}"),
        };

        let mut ids = Vec::new();
        let mut page_token = None;
        loop {
            let options = PaginatedListOptions { delimiter: Some("/".into()), page_token, ..Default::default() };
            let page = self.bucket.list_paginated(Some(&prefix), options).await?;
            let directories = page.result.common_prefixes;
            ids.extend(directories.iter().filter_map(|directory| directory.filename()?.parse::<Id>().ok()));

            page_token = page.page_token.filter(|token| !token.is_empty());
            if page_token.is_none() {
                return Ok(ids);
            }
        }
    }

    fn delete(&self, path: &Path) -> Result<(), Error> {
        match self.run(self.bucket.delete(path))? {
            Err(failure) if !failure.has_code(NO_SUCH_KEY) => Err(self.explain("delete", path, &failure)),
            _ => Ok(()),
        }
    }

    fn explain_credentials(&self, error: &object_store::Error) -> Error {
        let source = self.credentials.source();
        match Failure::of(error) {
            failure if matches!(self.credentials, Credentials::Instance { .. }) => {
                Error::Settings(format!("there are no credentials for S3 ({source}: {failure}): {SET_CREDENTIALS}"))
            }
            Failure::NotS3 => {
                Error::Settings(format!("cannot get credentials from {source}: check its token file and URL"))
            }
            failure if failure.is_temporary() => Error::Unavailable(format!("cannot reach {source}: {failure}")),
            failure => Error::Denied(format!("{source} has refused to issue credentials: {failure}; check the role")),
        }
    }

    fn explain(&self, verb: &str, path: &Path, failure: &Failure) -> Error {
        let Settings { bucket, endpoint, .. } = &self.settings;
        let message =
            format!("cannot {verb} s3://{bucket}/{path} at {}: {failure}", endpoint.origin().ascii_serialization());

        match failure {
            _ if failure.is_temporary() => Error::Unavailable(message),
            Failure::Status { region: Some(region), .. } if *region != self.settings.region => {
                Error::Settings(format!("{message}; set AWS_REGION={region}"))
            }
            _ if failure.has_code("NoSuchBucket") => {
                Error::Settings(format!("{message}; check the bucket's name, or create the bucket"))
            }
            Failure::Status { status, .. } if matches!(status.as_u16(), 401 | 403) => {
                Error::Denied(format!("{message}; check the credentials, their permissions and this machine's clock"))
            }
            _ => Error::Storage(format!("{message}; check AWS_ENDPOINT_URL and AWS_REGION")),
        }
    }
}

impl Storage for S3 {
    /// Lists only the directories, so the size of the listing does not depend on the size of the backups.
    fn ids(&self) -> Result<Vec<Id>, Error> {
        let listed = match self.run(self.list_ids(""))? {
            // `object_store` rejects a whole listing because of one foreign name such as `a//b`. An ID begins with its year.
            Err(Failure::NotS3) => self.run(self.list_ids("2"))?,
            listed => listed,
        };
        listed.map_err(|failure| self.explain("list", &self.settings.prefix, &failure))
    }

    /// Some servers, such as SeaweedFS, still list a directory after its last object has been deleted.
    fn is_deleted(&self, id: &Id) -> Result<bool, Error> {
        let directory = self.directory(id);
        let first_file = self.run(async { self.bucket.list(Some(&directory)).try_next().await })?;
        Ok(first_file.map_err(|failure| self.explain("list", &directory, &failure))?.is_none())
    }

    fn read(&self, id: &Id, file: &str) -> Result<Option<Bytes>, Error> {
        let path = self.directory(id).join(file);

        match self.run(async { self.bucket.get(&path).await?.bytes().await })? {
            Ok(contents) => Ok(Some(contents)),
            Err(failure) if failure.has_code(NO_SUCH_KEY) => Ok(None),
            Err(failure) if failure.has_code(ARCHIVED) => Err(Error::Archived { id: id.clone() }),
            Err(failure) => Err(self.explain("read", &path, &failure)),
        }
    }

    fn write(&self, id: &Id, file: &str, contents: Bytes) -> Result<(), Error> {
        let path = self.directory(id).join(file);
        let written = self.run(self.bucket.put(&path, contents.into()))?;
        written.map(drop).map_err(|failure| self.explain("write", &path, &failure))
    }

    fn remove(&self, id: &Id) -> Result<(), Error> {
        let directory = self.directory(id);
        self.delete(&directory.clone().join(MANIFEST))?;

        let parts = self.run(self.bucket.list(Some(&directory)).try_collect::<Vec<_>>())?;
        let parts = parts.map_err(|failure| self.explain("list", &directory, &failure))?;
        parts.iter().try_for_each(|part| self.delete(&part.location))
    }
}
