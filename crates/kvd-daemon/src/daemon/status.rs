//! `kvd status`: reports whether a server is running, and whether it is ready according to `GET /readyz`.

use std::process::ExitCode;

use anyhow::Context;
use bytes::Bytes;
use http::{Method, StatusCode};
use kvd_config::Config;
use kvd_rest::body::{Format, Message};
use kvd_rest::problem::Problem;

use super::admin_client::send_request;
use super::{Instance, Ready, ServerSelector, running};
use crate::print_line;

const EXIT_READY: u8 = 0;
const EXIT_NOT_RUNNING: u8 = 3;
const EXIT_NOT_READY: u8 = 4;

/// Prints the status of the selected servers, and returns it as an exit code for scripts.
pub(crate) fn status(config: &Config, which: &ServerSelector) -> anyhow::Result<ExitCode> {
    let found = which.find(config)?;
    if found.is_empty() {
        print_line(&which.not_found(config)?)?;
        return Ok(ExitCode::from(EXIT_NOT_RUNNING));
    }
    // Report every matching server, and exit with the worst status.
    let states: anyhow::Result<Vec<u8>> = found.iter().map(print_status).collect();
    Ok(ExitCode::from(states?.into_iter().max().unwrap_or_default()))
}

/// Prints the status of one server and returns its exit status.
fn print_status(instance: &Instance) -> anyhow::Result<u8> {
    let Some(pid) = running::holder(instance)? else {
        print_line(&instance.not_running_message())?;
        return Ok(EXIT_NOT_RUNNING);
    };
    let Some(ready) = Ready::read(instance)? else {
        print_line(&instance.running_message(pid))?;
        return Ok(EXIT_NOT_READY);
    };

    let problem = readiness_problem(instance, &ready);
    match &problem {
        Ok(None) => print_line("kvd is ready")?,
        Ok(Some(problem)) => print_line(&format!("kvd is not ready: {}", problem.detail()))?,
        Err(error) => print_line(&format!("kvd is not ready: {error:#}"))?,
    }
    describe(&ready)?;
    Ok(if matches!(problem, Ok(None)) { EXIT_READY } else { EXIT_NOT_READY })
}

/// Queries `/readyz` and returns the reason the server is not ready, if any.
pub(super) fn readiness_problem(instance: &Instance, ready: &Ready) -> anyhow::Result<Option<Problem>> {
    let answer = send_request(instance, ready, Method::GET, "/readyz", Bytes::new())?;
    if answer.status() == StatusCode::OK {
        return Ok(None);
    }
    let problem = Problem::decode(Format::Json, answer.body());
    problem.map(Some).with_context(|| format!("/readyz returned {}", answer.status()))
}

fn describe(ready: &Ready) -> anyhow::Result<()> {
    let uptime = ready.age().map_or("unknown (the system clock moved backward)".to_owned(), |age| {
        humantime::format_duration(age).to_string()
    });

    print_line(&format!("  url             {}", ready.urls()))?;
    if let Some(url) = &ready.console {
        print_line(&format!("  web console     {url}"))?;
    }
    print_line(&format!("  pid             {}", ready.pid))?;
    print_line(&format!("  uptime          {uptime}"))?;
    print_line(&format!("  data directory  {}", ready.data_dir))?;
    print_line(&format!("  policy          {}", ready.policy))?;
    print_line(&format!("  log             {}", ready.log.as_deref().unwrap_or("standard error of the process")))
}
