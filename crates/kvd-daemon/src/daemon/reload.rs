//! `kvd reload`: asks a running server to reload its configuration, and reports the result.

use std::fs;
use std::path::Path;
use std::process::ExitCode;
use std::time::SystemTime;

use anyhow::{Context, bail};
use bytes::Bytes;
use http::{Method, StatusCode};
use kvd_config::{Address, ConfigError, Loaded};
use kvd_files::quoted;
use kvd_store::CLUSTER;
use serde::Deserialize;

use super::admin_client::send_request;
use super::changed_settings::ListedSettings;
use super::running::{self, ready_servers};
use super::switch::{while_requesting, withdraw_request};
use super::{Instance, OwnSettings, Ready, ServerSelector, Sources};
use crate::{note, print_line, print_warnings};

/// The relevant fields of a reload response.
#[derive(Default, Deserialize)]
#[serde(default)]
struct ReloadResponse {
    needs_restart: Vec<String>,
    /// The message of an error response.
    detail: String,
}

/// Reloads the selected server, and returns once all reloadable settings are in effect.
pub(crate) fn reload(own: &OwnSettings<'_>, which: &ServerSelector, pid: Option<u32>) -> anyhow::Result<ExitCode> {
    let loaded = own.loaded;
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

    if pid.is_some() && which.is_in_memory_named {
        print_warnings(["--in-memory has no effect, because --pid selects the server".to_owned()]);
    }

    let ready = Ready::read(&instance)?;
    if let Some(ready) = &ready {
        // An interrupted command may have left its request behind.
        withdraw_request(&instance, ready.pid)?;
    }

    let previous = ready.as_ref().map(|ready| ListedSettings::fetch(&instance, ready));
    let switch = ready.as_ref().and_then(|ready| Some((ready, own.new_file(ready)?)));
    let waiting = match switch {
        Some((ready, file)) => switch_file(&instance, ready, own, file)?,
        None => request_reload(&instance)?,
    };

    if let Some(previous) = previous {
        print_changes(&instance, previous);
    }
    let is_complete = print_file_warnings(&instance, own, switch.is_some())?;
    check_certificate(&instance, &waiting)?;

    if !waiting.is_empty() {
        let waiting = waiting.join(", ");
        let flags = instance.flags();
        print_line(&format!(
            "the configuration was reloaded; these settings need a restart (`kvd restart {flags}`): {waiting}"
        ))?;
    } else if is_complete {
        print_line("the configuration was reloaded, and all settings are in effect")?;
    } else {
        print_line("the configuration was reloaded, except for the settings in the warnings")?;
    }
    Ok(ExitCode::SUCCESS)
}

/// Names the changed settings on standard error, because scripts may read the one line on standard output. The reload has
/// succeeded, so a failure is only a warning.
fn print_changes(instance: &Instance, previous: anyhow::Result<ListedSettings>) {
    match previous.and_then(|previous| previous.changes(instance)) {
        Ok(changes) => changes.iter().for_each(|change| note(change)),
        Err(error) => print_warnings([format!("cannot list the settings that have changed: {error:#}")]),
    }
}

/// Makes the server read `file` from now on, and returns the changed settings that need a restart.
fn switch_file(instance: &Instance, ready: &Ready, own: &OwnSettings<'_>, file: &Path) -> anyhow::Result<Vec<String>> {
    // After the switch, `kvd restart` could no longer tell the loss of the store or the tokens from a deliberate edit.
    if let Some(launch) = &ready.launch {
        let warnings = launch.clone().with_config(file).check_continuity(instance).context("kvd was not reloaded")?;
        print_warnings(warnings);
    }

    let waiting = while_requesting(instance, ready.pid, file, || request_reload(instance))?;

    let shown = file.display();
    if !Ready::read(instance)?.is_some_and(|ready| own.is_read_by(&ready)) {
        bail!("the server did not confirm the switch to {shown}. Restart it with `--config {}`", quoted(file));
    }

    note(&format!("the server now reads {shown}"));
    if ready.launch.is_none() {
        let advice = "the server runs in the foreground: add the same --config to the command that starts it";
        print_warnings([format!("the next start will not read {shown} by itself, because {advice}")]);
    }
    Ok(waiting)
}

/// Prints the warnings about the server's configuration file, which the server itself only logs, and about the settings of
/// this command that the server does not use. Returns whether it uses them all.
pub(super) fn print_file_warnings(
    instance: &Instance,
    own: &OwnSettings<'_>,
    is_switched: bool,
) -> anyhow::Result<bool> {
    let Some(ready) = Ready::read(instance)? else { return Ok(true) };
    let mut unapplied = own.unapplied(&ready);
    if is_switched {
        unapplied.extend(own.overridden(&ready));
    }

    if let Some(sources) = &ready.sources {
        print_warnings(sources.months_warnings());
        unapplied.extend(sources.overridden_edits().iter().map(|(_, warning)| warning.clone()));
        let lost = |file: &Path| {
            format!("{} no longer exists: restore it, or name another file with --config", file.display())
        };
        unapplied.extend(sources.lost_file().map(lost));
    }

    let is_complete = unapplied.is_empty();
    print_warnings(unapplied);
    Ok(is_complete)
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
/// servers use that file, returns a message with the commands to reload them.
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
    let uses_file = |ready: &Ready| {
        let file = ready.sources.as_ref().and_then(Sources::tokens_file);
        file.is_some_and(|file| real(&file) == real(tokens))
    };

    let mut others: Vec<_> = ready_servers().filter(|(_, ready)| uses_file(ready)).collect();
    // A reload does not change the tokens of a cluster.
    if let Some(local) = which.find_local(loaded)
        && Ready::read(&local)?.is_some_and(|ready| uses_file(&ready) && ready.policy != CLUSTER)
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
