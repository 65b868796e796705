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
use std::sync::OnceLock;
use std::time::Duration;

use bytes::Bytes;
use futures_util::TryStreamExt as _;
use object_store::aws::{AmazonS3, AmazonS3Builder, Checksum};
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

/// The code of a request that the policy forbids.
const ACCESS_DENIED: &str = "AccessDenied";

/// The codes of an expired session token. Like those of invalid credentials, they usually have status 400.
const EXPIRED_CREDENTIALS: [&str; 3] = ["ExpiredToken", "ExpiredTokenException", "TokenRefreshRequired"];

const INVALID_CREDENTIALS: [&str; 5] =
    ["InvalidAccessKeyId", "InvalidSecurity", "InvalidToken", "InvalidTokenId", "SignatureDoesNotMatch"];

const CHECK_CREDENTIALS: &str = "check the credentials, their permissions and this machine's clock";

/// The code of a signature that names the wrong region or a malformed access key.
const MALFORMED_SIGNATURE: &str = "AuthorizationHeaderMalformed";

/// The codes with which a bucket with Object Lock refuses an upload that has no checksum header.
const CHECKSUM_REQUIRED: [&str; 2] = ["InvalidRequest", "MissingContentMD5"];

pub(crate) struct S3 {
    settings: Settings,
    credentials: Credentials,
    builder: AmazonS3Builder,
    bucket: AmazonS3,
    /// A client whose uploads have a checksum header. It exists once the bucket has asked for that header.
    checksummed: OnceLock<AmazonS3>,
    runtime: Runtime,
}

fn build(builder: AmazonS3Builder) -> Result<AmazonS3, Error> {
    builder.build().map_err(|error| Error::Settings(format!("cannot create an S3 client: {error}")))
}

impl S3 {
    /// Opens `BUCKET/PREFIX`.
    pub(crate) fn open(path: &str, variable: &dyn Fn(&str) -> Option<OsString>) -> Result<S3, Error> {
        let variables = Variables(variable);
        let settings = Settings::load(path, &variables).map_err(Error::Settings)?;
        let credentials = Credentials::find(&variables).map_err(Error::Settings)?;

        let builder = settings.builder(&variables, credentials.uses_tls()).map_err(Error::Settings)?;
        let builder = credentials.configure(builder).with_retry(RETRIES).with_http_connector(Connector);
        let bucket = build(builder.clone())?;

        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(|error| Error::Settings(format!("cannot create a runtime: {error}")))?;
        Ok(S3 { settings, credentials, builder, bucket, checksummed: OnceLock::new(), runtime })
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

    /// Returns whether a request has failed because the object does not exist.
    ///
    /// Some servers, such as older versions of Ceph, deny access to a missing object if the policy permits only the listing of a
    /// prefix. Only a successful listing can tell that from a missing permission.
    fn is_missing(&self, path: &Path, failure: &Failure) -> Result<bool, Error> {
        if !failure.has_code(ACCESS_DENIED) {
            return Ok(failure.has_code(NO_SUCH_KEY));
        }

        // A name is sorted before all longer names that start with it, so the first page is sufficient.
        match self.run(self.bucket.list_paginated(Some(path.as_ref()), PaginatedListOptions::default()))? {
            Ok(page) if page.result.objects.is_empty() => Ok(page.page_token.is_none_or(|token| token.is_empty())),
            Ok(page) => Ok(page.result.objects.iter().all(|object| object.location != *path)),
            Err(failure) if failure.is_temporary() => Err(self.explain("list", path, &failure)),
            // The caller reports the original failure.
            Err(_) => Ok(false),
        }
    }

    fn delete(&self, path: &Path) -> Result<(), Error> {
        match self.run(self.bucket.delete(path))? {
            Err(failure) if !self.is_missing(path, &failure)? => Err(self.explain("delete", path, &failure)),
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
            failure => Error::Denied(format!(
                "{source} has refused to issue credentials: {failure}; check the role, and that its token is valid"
            )),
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
                Error::Denied(format!("{message}; {}", credential_advice(failure).unwrap_or(CHECK_CREDENTIALS)))
            }
            _ => {
                let advice = credential_advice(failure).unwrap_or("check AWS_ENDPOINT_URL and AWS_REGION");
                Error::Storage(format!("{message}; {advice}"))
            }
        }
    }
}

/// Returns advice if the code of a failure blames the credentials. The exit code depends on the status, not on this code.
fn credential_advice(failure: &Failure) -> Option<&'static str> {
    if failure.has_any_code(&EXPIRED_CREDENTIALS) {
        Some("the session token has expired: renew the credentials")
    } else if failure.has_code(MALFORMED_SIGNATURE) {
        Some("check AWS_REGION and the access key ID")
    } else {
        failure.has_any_code(&INVALID_CREDENTIALS).then_some(CHECK_CREDENTIALS)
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
            Err(failure) if self.is_missing(&path, &failure)? => Ok(None),
            Err(failure) if failure.has_code(ARCHIVED) => Err(Error::Archived { id: id.clone() }),
            Err(failure) => Err(self.explain("read", &path, &failure)),
        }
    }

    fn write(&self, id: &Id, file: &str, contents: Bytes) -> Result<(), Error> {
        let path = self.directory(id).join(file);
        let put = |bucket: &AmazonS3| self.run(bucket.put(&path, contents.clone().into()));
        let mut written = put(self.checksummed.get().unwrap_or(&self.bucket))?;

        // Some servers reject the checksum header, so it is added only on demand.
        if self.checksummed.get().is_none()
            && written.as_ref().is_err_and(|failure| failure.has_any_code(&CHECKSUM_REQUIRED))
        {
            let builder = self.builder.clone().with_credentials(self.bucket.credentials().clone());
            let checksummed = build(builder.with_checksum_algorithm(Checksum::SHA256))?;
            written = put(&checksummed)?;
            if written.is_ok() {
                self.checksummed.get_or_init(|| checksummed);
            }
        }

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
