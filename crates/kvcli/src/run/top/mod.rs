//! The `top` command: a live view of one server's activity, or one snapshot of that view.
//!
//! A thread polls the server (`poller`), so the view reacts to keys and to resizing even while a request hangs. `screen`
//! controls the terminal, and `render::Frame` lays out the text.

mod poller;
mod screen;

use std::io::{self, IsTerminal as _, Write as _};
use std::time::Duration;

use anyhow::Context as _;
use serde_json::json;

use self::poller::Poller;
use self::screen::Screen;
use super::activity::{Server, first_responding};
use super::print_document;
use crate::endpoint::Endpoint;
use crate::exit::{Exit, Failure};
use crate::flags::Top;
use crate::render::{Activity, Frame, Output, View};

/// How long the view waits for a key before it checks for new data and for a new terminal size.
const TICK: Duration = Duration::from_millis(100);

const CTRL_C: u8 = 0x03;
const CTRL_D: u8 = 0x04;
const CTRL_L: u8 = 0x0c;
const CTRL_Z: u8 = 0x1a;

pub(super) fn top(endpoint: &Endpoint, output: &mut Output, arguments: &Top) -> Result<Exit, Failure> {
    let (activity, servers) = first_responding(endpoint, |client| poller::fetch(client, arguments.limit, None))?;
    let is_dumb = std::env::var_os("TERM").is_some_and(|terminal| terminal == "dumb");
    if arguments.once || output.view != View::Human || is_dumb || !io::stdin().is_terminal() {
        return snapshot(output, &servers[0].url, &activity);
    }

    output.out.flush()?;
    let outcome = live(&servers, activity, arguments.limit, output.colour).context("cannot use the terminal");
    outcome.map(|()| Exit::Ok).map_err(|error| Failure::new(Exit::BadFile, error))
}

fn snapshot(output: &mut Output, url: &str, activity: &Activity) -> Result<Exit, Failure> {
    if output.view.is_json() || output.view == View::Tsv {
        let Activity { history, hot_keys, slow, .. } = activity;
        let document = json!({ "url": url, "sample": history.samples.last(), "hot_keys": hot_keys, "slow": slow });
        return print_document(output, document.to_string().as_bytes());
    }
    let frame = Frame { url, activity: Some(activity), error: None, colour: output.colour };
    frame.snapshot().iter().try_for_each(|line| writeln!(output.out, "{line}"))?;
    Ok(Exit::Ok)
}

/// Shows the live view until the user quits. The view starts with `first`, which is the activity of the first server.
fn live(servers: &[Server], first: Activity, limit: usize, colour: bool) -> io::Result<()> {
    let mut screen = Screen::open()?;
    let mut poller = Poller::start(servers[0].clone(), limit, Some(first.clone()))?;
    let mut at = 0;
    let mut activity = Some(first);
    let mut error = None;
    let mut is_paused = false;

    loop {
        match poller.latest() {
            Some(Ok(latest)) if !is_paused => {
                activity = Some(latest);
                error = None;
            }
            Some(Err(message)) if !is_paused => error = Some(message),
            _ => {}
        }

        let mut footer = if is_paused { "PAUSED   q quit   p resume" } else { "q quit   p pause" }.to_owned();
        if servers.len() > 1 {
            footer += &format!("   Tab next server ({} of {})", at + 1, servers.len());
        }
        let frame = Frame { url: &servers[at].url, activity: activity.as_ref(), error: error.as_deref(), colour };
        screen.draw(|width, height| frame.screen(width, height, &footer))?;

        match screen.key(TICK)? {
            Some(b'q' | CTRL_C | CTRL_D) => return Ok(()),
            Some(b'p' | b' ') => is_paused = !is_paused,
            Some(b'\t') if servers.len() > 1 => {
                at = (at + 1) % servers.len();
                activity = None;
                error = None;
                is_paused = false;
                poller = Poller::start(servers[at].clone(), limit, None)?;
            }
            Some(CTRL_L) => screen.invalidate(),
            Some(CTRL_Z) => screen.suspend()?,
            _ => {}
        }
    }
}
