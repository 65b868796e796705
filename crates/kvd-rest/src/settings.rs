//! The response to `GET /v1/admin/settings`.

use serde::Serialize;

use super::body::Format;
use super::response::{Response, ResponseBuilder};

/// A server setting and its value.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct SettingEntry {
    /// The name, as `section.key`.
    pub name: String,
    /// The value in TOML syntax, or `None` if the setting is unset and has no default.
    pub value: Option<String>,
    /// The file, variable or flag that set the value, or `None` for the default.
    pub origin: Option<String>,
}

impl ResponseBuilder {
    /// Builds the response to `GET /v1/admin/settings`.
    pub fn settings(&self, settings: &[SettingEntry]) -> Response {
        self.text(Format::Json.content_type(), serde_json::json!({ "settings": settings }).to_string().into())
    }
}
