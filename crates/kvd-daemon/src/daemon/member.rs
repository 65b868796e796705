//! Sends admin requests to a running local server, such as those that read or change a cluster's tokens.

use std::path::Path;

use anyhow::bail;
use bytes::Bytes;
use http::Method;
use kvd_config::Config;
use kvd_store::CLUSTER;
use serde::Deserialize;

use super::admin_client::send_request;
use super::{Instance, Ready, ServerSelector, Sources, running};

/// A handle to a running local server.
pub(crate) struct RunningServer {
    instance: Instance,
    ready: Ready,
}

/// The part of an error response that is shown to the user.
#[derive(Deserialize)]
struct ErrorBody {
    detail: String,
}

impl RunningServer {
    /// Returns the selected server, if it is running and ready.
    pub(crate) fn find(config: &Config, which: &ServerSelector) -> anyhow::Result<Option<RunningServer>> {
        for instance in which.find(config)? {
            if let Some(server) = RunningServer::of(instance)? {
                return Ok(Some(server));
            }
        }
        Ok(None)
    }

    /// Returns the server of `instance`, if it is running and ready.
    pub(crate) fn of(instance: Instance) -> anyhow::Result<Option<RunningServer>> {
        if running::holder(&instance)?.is_none() {
            return Ok(None);
        }
        Ok(Ready::read(&instance)?.map(|ready| RunningServer { instance, ready }))
    }

    pub(crate) fn is_member(&self) -> bool {
        self.ready.policy == CLUSTER
    }

    pub(crate) fn data_dir(&self) -> &Path {
        self.instance.dir()
    }

    /// Returns the paths of the server's configuration files.
    pub(crate) fn sources(&self) -> Option<&Sources> {
        self.ready.sources.as_ref()
    }

    /// Sends a request and returns the response body. An error response is returned as an error with the server's
    /// message.
    pub(crate) fn request(&self, method: Method, path: &str, body: String) -> anyhow::Result<Bytes> {
        let answer = send_request(&self.instance, &self.ready, method, path, body.into())?;
        if answer.status().is_success() {
            return Ok(answer.into_body());
        }
        match serde_json::from_slice::<ErrorBody>(answer.body()) {
            Ok(ErrorBody { detail }) => bail!("{detail}"),
            Err(_) => bail!("the server returned {} without an error message", answer.status()),
        }
    }
}
