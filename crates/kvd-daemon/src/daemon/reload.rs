//! `kvd reload`: asks a running server to reload its configuration, and reports the result.

use std::fs;
use std::path::Path;
use std::process::ExitCode;
use std::time::SystemTime;

use anyhow::{Context, bail};
use bytes::Bytes;
use http::{Method, StatusCode};
use kvd_config::{Address, ConfigError, Loaded};
use kvd_store::CLUSTER;
use serde::Deserialize;

use super::admin_client::send_request;
use super::running::{self, ready_servers};
use super::{Instance, Ready, ServerSelector};
use crate::{print_line, print_warnings};

/// The relevant fields of a reload response.
#[derive(Default, Deserialize)]
#[serde(default)]
struct ReloadResponse {
    needs_restart: Vec<String>,
    /// The message of an error response.
    detail: String,
}

/// Reloads the selected server, and returns once all reloadable settings are in effect.
pub(crate) fn reload(loaded: &Loaded, which: &ServerSelector, pid: Option<u32>) -> anyhow::Result<ExitCode> {
    let config = &loaded.config;
    let instance = match pid {
        // Search all processes, because the configuration file may now name a different data directory.
        Some(pid) => {
            let (instance, _) = ready_servers().find(|(_, ready)| ready.pid == pid).with_context(|| {
                format!("process {pid} is not a ready kvd server owned by this user; nothing was done")
            })?;
            instance
        }
        None => match which.find_one(config)? {
            Some(instance) if running::holder(&instance)?.is_some() => instance,
            Some(instance) => which.find_local(loaded).unwrap_or(instance),
            None => bail!("{}", which.not_found(config)?),
        },
    };

    let waiting = request_reload(&instance)?;
    print_file_warnings(&instance)?;
    check_certificate(&instance, &waiting)?;

    match waiting {
        waiting if waiting.is_empty() => print_line("the configuration was reloaded, and all settings are in effect")?,
        waiting => {
            let waiting = waiting.join(", ");
            let flags = instance.flags();
            print_line(&format!(
                "the configuration was reloaded; these settings need a restart (`kvd restart {flags}`): \
                 {waiting}"
            ))?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Prints the warnings about the server's configuration file, which the server itself only logs.
pub(super) fn print_file_warnings(instance: &Instance) -> anyhow::Result<()> {
    if let Some(sources) = Ready::read(instance)?.and_then(|ready| ready.sources) {
        print_warnings(sources.months_warnings());
    }
    Ok(())
}

/// Fails if the server's TLS certificate is still expired after a reload. The server itself accepts such a reload, so
/// that an expired certificate does not prevent revoking tokens.
fn check_certificate(instance: &Instance, needs_restart: &[String]) -> anyhow::Result<()> {
    let Some(ready) = Ready::read(instance)? else { return Ok(()) };
    if !ready.addresses().any(|address| matches!(address, Address::Tls(_))) {
        return Ok(());
    }

    let response = send_request(instance, &ready, Method::GET, "/v1/stats", Bytes::new())?;
    let stats: serde_json::Value =
        serde_json::from_slice(response.body()).context("cannot read the server's statistics")?;
    let now_s = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
    let Some(expired_s) = stats["certificate_expires_s"].as_u64().filter(|expires_s| *expires_s < now_s) else {
        return Ok(());
    };

    let restart = match needs_restart {
        [] => String::new(),
        settings => format!(". These settings need a restart: {}", settings.join(", ")),
    };
    bail!(
        "the configuration was reloaded, but a certificate in tls.cert expired at {}. Renew it (`kvd cert new DIR`), then \
         reload again{restart}",
        kvd_tls::timestamp(expired_s)
    )
}

/// Reloads the selected servers after the token file `tokens` has changed. If no selected server is running but other
/// servers may use that file, returns a message with the commands to reload them.
pub(crate) fn reload_running(loaded: &Loaded, which: &ServerSelector, tokens: &Path) -> anyhow::Result<Option<String>> {
    let config = &loaded.config;
    let mut is_reloaded = false;
    for instance in which.find(config)? {
        if running::holder(&instance)?.is_some() {
            request_reload(&instance)?;
            is_reloaded = true;
        }
    }
    if is_reloaded {
        return Ok(None);
    }

    let real = |path: &Path| fs::canonicalize(path).unwrap_or_else(|_| path.to_owned());
    // Servers of older versions do not record their configuration files, so assume that they may use this token file.
    let may_use = |ready: &Ready| {
        ready
            .sources
            .as_ref()
            .is_none_or(|sources| sources.tokens_file().is_some_and(|file| real(&file) == real(tokens)))
    };

    let mut others: Vec<_> = ready_servers().filter(|(_, ready)| may_use(ready)).collect();
    // A reload does not change the tokens of a cluster.
    if let Some(local) = which.find_local(loaded)
        && Ready::read(&local)?.is_some_and(|ready| may_use(&ready) && ready.policy != CLUSTER)
    {
        request_reload(&local)?;
        others.retain(|(instance, _)| *instance != local);
    }

    let commands: String = others.iter().map(|(instance, _)| format!("\n  kvd reload {}", instance.flags())).collect();
    let dir = config.data_dir.display();
    let tokens = tokens.display();
    Ok((!commands.is_empty())
        .then(|| format!("no server is running with {dir}; reload the other servers that may use {tokens}:{commands}")))
}

/// Sends the reload request, and returns the changed settings that need a restart.
fn request_reload(instance: &Instance) -> anyhow::Result<Vec<String>> {
    let Some(pid) = running::holder(instance)? else { bail!("{}", instance.not_running_message()) };
    let Some(ready) = Ready::read(instance)? else {
        bail!("{}\nnothing was done", instance.running_message(pid));
    };

    let answer = send_request(instance, &ready, Method::POST, "/v1/admin/reload", Bytes::new())?;
    let status = answer.status();
    if status == StatusCode::NO_CONTENT {
        return Ok(Vec::new());
    }

    let answer: ReloadResponse = serde_json::from_slice(answer.body())
        .with_context(|| format!("the server returned {status} without an error message"))?;
    match status {
        StatusCode::OK => Ok(answer.needs_restart),
        StatusCode::UNPROCESSABLE_ENTITY => Err(ConfigError::new(answer.detail).into()),
        _ => bail!("the server returned {status}: {}", answer.detail),
    }
}
