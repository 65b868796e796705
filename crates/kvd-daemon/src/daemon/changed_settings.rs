//! Names the settings that a reload has changed. It compares the server's lists of settings from before and after the reload.

use anyhow::{Context, ensure};
use bytes::Bytes;
use http::Method;
use serde::Deserialize;

use super::admin_client::send_request;
use super::{Instance, Ready};

/// The response to `GET /v1/admin/settings`. A setting that needs a restart keeps its old value there.
#[derive(Deserialize)]
pub(super) struct ListedSettings {
    settings: Vec<Setting>,
}

#[derive(Deserialize)]
struct Setting {
    name: String,
    /// The value in TOML syntax, or `None` if the setting is unset and has no default.
    value: Option<String>,
    /// The source of the value, or `None` for the default.
    origin: Option<String>,
}

impl ListedSettings {
    pub(super) fn fetch(instance: &Instance, ready: &Ready) -> anyhow::Result<ListedSettings> {
        let response = send_request(instance, ready, Method::GET, "/v1/admin/settings", Bytes::new())?;
        ensure!(response.status().is_success(), "the server returned {}", response.status());
        serde_json::from_slice(response.body()).context("cannot read the server's settings")
    }

    /// Returns a line for each setting whose value has changed since this list was fetched.
    pub(super) fn changes(&self, instance: &Instance) -> anyhow::Result<Vec<String>> {
        let ready = Ready::read(instance)?.context("the server is no longer ready")?;
        let current = ListedSettings::fetch(instance, &ready)?;
        let is_overridden = |name| ready.sources.as_ref().is_some_and(|sources| sources.has_overridden_edit(name));

        let pairs = self.settings.iter().zip(&current.settings);
        let changed = pairs.filter(|(old, new)| old.value != new.value && !is_overridden(&new.name));
        Ok(changed.map(|(old, new)| format!("{} changed from {} to {}", new.name, old.shown(), new.shown())).collect())
    }
}

impl Setting {
    fn shown(&self) -> String {
        match (&self.value, &self.origin) {
            (None, _) => "its default (not set)".to_owned(),
            (Some(value), None) => format!("its default ({value})"),
            (Some(value), Some(_)) => value.clone(),
        }
    }
}
