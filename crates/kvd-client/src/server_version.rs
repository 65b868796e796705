//! Refuses a server that is older than this client supports.
//!
//! Only `/v1/info` reports the version. A server rejects the routes, parameters and fields that it does not know, so the client
//! usually asks for the version only after such a rejection. It asks beforehand only if an older server could answer the request
//! with success and a wrong result.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use http::{Request, StatusCode};
use kvd_rest::access::KVD_WRITER;
use kvd_rest::body::{InfoAnswer, Message as _};

use crate::address::Address;
use crate::exchange::Incoming;
use crate::{Error, answer};

/// The major and minor version of the oldest supported server.
const OLDEST: (u32, u32) = (0, 6);

pub(crate) const INFO_PATH: &str = "/v1/info";

/// The reports in which an older server omits fields, which would be read as empty.
const GROWING_REPORTS: [&str; 3] = ["/v1/cluster", "/v1/health", "/v1/stats"];

/// Whether one server has reported a supported version. A refusal is not remembered, so the client works after an upgrade.
#[derive(Clone, Debug, Default)]
pub(crate) struct ServerVersion(Arc<AtomicBool>);

impl ServerVersion {
    pub(crate) fn is_supported(&self) -> bool {
        self.0.load(Ordering::Relaxed) // Relaxed: the flag publishes no other data.
    }

    /// Checks the version in a response from [`INFO_PATH`]. A response without a version leaves it unknown.
    pub(crate) fn check(&self, address: &Address, response: &Incoming) -> Result<(), Error> {
        let Some(format) = answer::format_of(&response.headers) else { return Ok(()) };
        let Ok(info) = InfoAnswer::decode(format, &response.body) else { return Ok(()) };
        let Some(version) = major_and_minor(&info.version) else { return Ok(()) };

        if version < OLDEST {
            let (major, minor) = OLDEST;
            let required = format!("{major}.{minor}");
            return Err(Error::OldServer {
                address: address.to_string(),
                version: info.version.into_owned(),
                required,
            });
        }
        self.0.store(true, Ordering::Relaxed); // Relaxed: the flag publishes no other data.
        Ok(())
    }
}

/// Returns whether an older server could answer the request with success and a wrong result. It ignores unknown headers.
pub(crate) fn could_be_misread(request: &Request<Bytes>) -> bool {
    request.headers().contains_key(KVD_WRITER) || GROWING_REPORTS.contains(&request.uri().path())
}

/// Returns whether the response may mean that the server does not know a part of the request.
pub(crate) fn could_be_unknown(response: &Incoming) -> bool {
    match response.status {
        StatusCode::NOT_FOUND => !answer::is_missing(response),
        StatusCode::BAD_REQUEST | StatusCode::METHOD_NOT_ALLOWED | StatusCode::UNPROCESSABLE_ENTITY => true,
        _ => false,
    }
}

fn major_and_minor(version: &str) -> Option<(u32, u32)> {
    let mut numbers = version.split('.');
    let major = numbers.next()?.parse().ok()?;
    let minor = numbers.next()?.parse().ok()?;
    Some((major, minor))
}
