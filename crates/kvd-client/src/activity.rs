//! Reports on the recent activity of one server: samples, hot keys, the slow log and its connections.

use http::{Method, Uri};
use kvd_rest::activity::{PopularAnswer, SamplesAnswer, SlowAnswer};
use kvd_rest::clients::ClientsAnswer;
use serde::de::DeserializeOwned;

use crate::exchange::Outgoing;
use crate::{Client, Error, answer, request};

impl Client {
    /// Returns the server's request counts, latency and size for each of the last 900 seconds, oldest first. If
    /// `since_ms` is given, only the samples after that Unix time in milliseconds are returned.
    ///
    /// Samples, hot keys and the slow log describe only the server that responds. To observe a cluster, create one
    /// client for each member, because a client with several addresses can fail over between two calls.
    pub async fn samples(&self, since_ms: Option<u64>) -> Result<SamplesAnswer, Error> {
        self.activity(since_ms.map_or("/v1/samples".to_owned(), |since| format!("/v1/samples?since={since}"))).await
    }

    /// Returns up to `limit` of the server's most requested keys in all databases, hottest first. The rates are estimated
    /// by sampling. Keys that the client may not read are omitted.
    ///
    /// # Errors
    /// See [`samples`](Client::samples).
    pub async fn hot_keys(&self, limit: usize) -> Result<PopularAnswer, Error> {
        self.activity(format!("/v1/popular?limit={limit}")).await
    }

    /// Returns up to `limit` entries of the server's slow log, newest first. Keys that the client may not read are omitted.
    ///
    /// # Errors
    /// See [`samples`](Client::samples).
    pub async fn slow_log(&self, limit: usize) -> Result<SlowAnswer, Error> {
        self.activity(format!("/v1/slow?limit={limit}")).await
    }

    /// Removes all entries from the server's slow log.
    ///
    /// # Errors
    /// Returns [`Error::Refused`] with status 403 if the client is not an administrator.
    pub async fn reset_slow_log(&self) -> Result<(), Error> {
        let request = request::bodiless(Method::DELETE, Uri::from_static("/v1/slow"));
        // The request does not modify any keys, so it is safe to resend.
        self.unscoped(Outgoing { request, is_write: false }, answer::success).await
    }

    /// Returns up to `limit` of a server's connections, starting with those that hold the most memory. `member` selects a member
    /// of the cluster instead of the server that responds. Each connection of a cluster is listed by one member.
    ///
    /// # Errors
    /// Returns [`Error::Refused`] with status 403 if the client is not an administrator.
    pub async fn clients(&self, member: Option<u64>, limit: usize) -> Result<ClientsAnswer, Error> {
        self.activity(format!("/v1/clients?limit={limit}{}", member_field(member))).await
    }

    /// Closes a connection that [`clients`](Client::clients) has listed for the same `member`.
    ///
    /// # Errors
    /// Returns [`Error::Refused`] with status 404 if the connection is not open, or 403 if the client is not an administrator.
    pub async fn close_client(&self, member: Option<u64>, id: u64) -> Result<(), Error> {
        let url = format!("/v1/clients?id={id}{}", member_field(member));
        let request = request::bodiless(Method::DELETE, url.try_into().expect("a path and numbers form a valid URL"));
        // The request does not modify any keys, so it is safe to resend.
        self.unscoped(Outgoing { request, is_write: false }, answer::success).await
    }

    async fn activity<T: DeserializeOwned>(&self, url: String) -> Result<T, Error> {
        let request = request::bodiless(Method::GET, url.try_into().expect("a path and a number form a valid URL"));
        self.unscoped(Outgoing { request, is_write: false }, answer::json).await
    }
}

fn member_field(member: Option<u64>) -> String {
    member.map(|member| format!("&member={member}")).unwrap_or_default()
}
