//! The `stats`, `info`, `member`, `whoami`, `snapshot` and `ping` commands.

use std::io::Write as _;
use std::time::{Duration, Instant};

use kvd_client::{Error, StatsAnswer, WhoamiAnswer};
use kvd_rest::body::{Format, Message};

use super::{Connection, print_document};
use crate::exit::{Exit, Failure};
use crate::flags::MemberChange;
use crate::render::{self, Output, RateSample, View};

pub(super) fn stats(client: &Connection, output: &mut Output, is_local: bool) -> Result<Exit, Failure> {
    let stats = if is_local { client.local_stats() } else { client.total_stats() }.map_err(stats_failure)?;
    report(output, &stats, |stats| scope(stats, is_local).into_iter().chain(render::stats(stats)).collect())
}

/// Returns the section of a human-readable report that says which members of a cluster the statistics cover.
fn scope(stats: &StatsAnswer, is_local: bool) -> Option<render::Group> {
    let covered = if is_local { "one member" } else { "all members" };
    let rows = vec![("data and operations", covered.to_owned()), ("everything else", "one member".to_owned())];
    (stats.durability.policy == "cluster").then_some(("Scope", rows))
}

fn stats_failure(error: Error) -> Failure {
    if error.code() != Some("unhealthy") {
        return error.into();
    }
    Failure::from(error).hint("to show only the member at --url, add --local")
}

/// Polls the statistics until the process is interrupted or standard output is closed.
pub(super) fn watch_stats(
    client: &Connection,
    output: &mut Output,
    period: Duration,
    is_local: bool,
) -> Result<Exit, Failure> {
    let samples: Box<dyn Iterator<Item = _>> =
        if is_local { Box::new(client.local_stats_every(period)) } else { Box::new(client.total_stats_every(period)) };

    let mut before: Option<(Instant, StatsAnswer)> = None;
    // The height of the previous report on the terminal, which the next report overwrites.
    let mut lines_shown = 0;
    for stats in samples {
        let now = Instant::now();
        let stats = stats.map_err(stats_failure)?;

        if let Some((then, earlier)) = &before {
            let sample = RateSample::new(earlier, &stats, (now - *then).as_secs_f64());
            let groups = Vec::from_iter(scope(&stats, is_local).into_iter().chain(sample.groups()));
            let out = &mut output.out;
            match output.view {
                View::Json | View::Ndjson => {
                    render::document(out, &sample.document(&stats.encode(Format::Json, false))?)?;
                }
                View::Human => {
                    if lines_shown > 0 {
                        // Move the cursor to the start of the previous report and clear the screen below it.
                        write!(out, "\x1b[{lines_shown}F\x1b[J")?;
                    }
                    let mut text = Vec::new();
                    render::groups(&mut text, output.colour, &groups)?;
                    out.write_all(&text)?;
                    lines_shown = text.iter().filter(|byte| **byte == b'\n').count();
                }
                View::Table => render::groups(out, output.colour, &groups)?,
                View::Piped | View::Tsv | View::Raw | View::Env => sample.line(out)?,
            }
        } else if matches!(output.view, View::Piped | View::Tsv | View::Raw) {
            RateSample::heading(&mut output.out)?;
        }

        output.out.flush()?;
        before = Some((now, stats));
    }
    Ok(Exit::Ok)
}

pub(super) fn info(client: &Connection, output: &mut Output) -> Result<Exit, Failure> {
    let info = client.info()?;
    report(output, &info, render::info)
}

/// Returns whether the store is partitioned.
pub(super) fn has_partitions(client: &Connection) -> Result<bool, Failure> {
    Ok(client.info()?.features.iter().any(|feature| feature == "partitions"))
}

pub(super) fn change_member(
    client: &Connection,
    output: &mut Output,
    change: MemberChange,
    named: &str,
) -> Result<Exit, Failure> {
    let member = match named.parse() {
        Ok(number) => number,
        Err(_) => {
            let members = client.cluster()?.members;
            let found = members.iter().find(|member| member.address == named);
            let none = || format!("the cluster has no member {named}; `kvcli status` lists the members");
            found.ok_or_else(|| Failure::usage(none()))?.id
        }
    };

    let done = match change {
        MemberChange::Lead => client.lead(member).map(|()| "is now the leader"),
        MemberChange::Remove if has_partitions(client)? => client.remove_member(member).map(|()| {
            "will be removed once its replicas are copied to other nodes; `kvcli status --wait` shows the \
                 progress"
        }),
        MemberChange::Remove => client.remove_member(member).map(|()| "was removed; its server stops automatically"),
    };
    output.note(format!("member {member} {}", done?))?;
    Ok(Exit::Ok)
}

pub(super) fn whoami(client: &Connection, output: &mut Output) -> Result<Exit, Failure> {
    let whoami = client.whoami()?;
    if output.view.is_human_readable() {
        writeln!(output.out, "{}", whoami_line(&whoami))?;
        return Ok(Exit::Ok);
    }
    print_document(output, &whoami.encode(Format::Json, false))
}

/// Describes the user's identity and permissions in one line.
pub(super) fn whoami_line(whoami: &WhoamiAnswer) -> String {
    let keys = |prefixes: &[String]| {
        let keys = prefixes.iter().map(|prefix| if prefix.is_empty() { "every key" } else { prefix }.to_owned());
        keys.collect::<Vec<_>>().join(", ")
    };

    let WhoamiAnswer { name, read, write, admin, databases, .. } = whoami;
    let name = name.as_deref().unwrap_or("anonymous (the server requires no token)");
    let mut line = match (admin, read.is_empty(), write.is_empty()) {
        (true, _, _) => format!("you are {name}, with full access"),
        (false, true, true) => format!("you are {name}, and may only view server statistics"),
        (false, false, true) => format!("you are {name}, and may read {}", keys(read)),
        (false, true, false) => format!("you are {name}, and may write {}", keys(write)),
        (false, false, false) => format!("you are {name}, and may read {}, and write {}", keys(read), keys(write)),
    };

    if let Some(databases) = databases {
        let numbers: Vec<String> = databases.iter().map(u8::to_string).collect();
        line += &format!(", only in database {}", numbers.join(" or "));
    }

    if whoami.no_clear {
        line += "; you may not clear a database or delete by prefix";
    }
    for (verb, patterns) in [("publish", &whoami.publish), ("subscribe", &whoami.subscribe)] {
        match patterns.as_deref() {
            Some([]) => line += &format!("; you may not {verb}"),
            Some(patterns) => line += &format!("; you may {verb} to {}", patterns.join(", ")),
            None => {}
        }
    }
    line
}

pub(super) fn snapshot(client: &Connection, output: &mut Output) -> Result<Exit, Failure> {
    let revision = client.snapshot()?;
    output.note(format!("took a snapshot at revision {revision}"))?;
    Ok(Exit::Ok)
}

pub(super) fn ping(client: &Connection, output: &mut Output) -> Result<Exit, Failure> {
    let start = Instant::now();
    client.ping()?;
    let time_ms = start.elapsed().as_micros() as f64 / 1_000.0;
    if output.view.is_human_readable() {
        writeln!(output.out, "ready, responded in {time_ms:.2} ms")?;
        return Ok(Exit::Ok);
    }
    let answer = serde_json::json!({ "ready": true, "time_ms": time_ms });
    print_document(output, answer.to_string().as_bytes())
}

/// Prints a response as a grouped report or, for scripts, as a document.
fn report<M: Message>(
    output: &mut Output,
    answer: &M,
    groups: impl FnOnce(&M) -> Vec<render::Group>,
) -> Result<Exit, Failure> {
    if !output.view.is_human_readable() {
        return print_document(output, &answer.encode(Format::Json, false));
    }
    render::groups(&mut output.out, output.colour, &groups(answer))?;
    Ok(Exit::Ok)
}
