//! Asking a running member of a cluster for what all members share, as its owner.

use std::path::Path;

use anyhow::bail;
use bytes::Bytes;
use http::{Method, StatusCode};
use serde::Deserialize;

use super::ask::ask;
use super::{Home, Ready, Sources, Which, pidfile};
use crate::config::Config;

/// What a member says of its data.
pub(crate) const CLUSTER: &str = "cluster";

/// A server that runs.
pub(crate) struct Running {
    home: Home,
    ready: Ready,
}

/// What of a refusal matters here.
#[derive(Deserialize)]
struct Refusal {
    detail: String,
}

impl Running {
    /// The one that is meant, if it runs.
    ///
    /// # Errors
    /// Its files can't be read.
    pub(crate) fn find(config: &Config, which: &Which) -> anyhow::Result<Option<Running>> {
        for home in which.find(config)? {
            if pidfile::holder(&home)?.is_some()
                && let Some(ready) = Ready::read(&home)?
            {
                return Ok(Some(Running { home, ready }));
            }
        }
        Ok(None)
    }

    /// Whether it is a member of a cluster.
    pub(crate) fn is_member(&self) -> bool {
        self.ready.policy == CLUSTER
    }

    pub(crate) fn data_dir(&self) -> &Path {
        self.home.dir()
    }

    /// Returns its configuration files, unless its version is too old to record them.
    pub(crate) fn sources(&self) -> Option<&Sources> {
        self.ready.sources.as_ref()
    }

    /// The body of its answer.
    ///
    /// # Errors
    /// It does not answer, or refuses, in its words.
    pub(crate) fn ask(&self, method: Method, path: &str, body: String) -> anyhow::Result<Bytes> {
        let answer = ask(&self.home, &self.ready, method, path, body.into())?;
        if answer.status().is_success() {
            return Ok(answer.into_body());
        }
        if answer.status() == StatusCode::NOT_FOUND {
            bail!("the server is of an older version: `kvd restart` it, and try again");
        }
        match serde_json::from_slice::<Refusal>(answer.body()) {
            Ok(Refusal { detail }) => bail!("{detail}"),
            Err(_) => bail!("the server answers {}, without a reason", answer.status()),
        }
    }
}
