//! Commands about the server as a whole: what it tells of itself, and what it is to do with itself.

use std::io::Write as _;
use std::time::{Duration, Instant};

use kvd_client::{StatsAnswer, WhoamiAnswer};
use kvd_wire::rest::body::{Format, Message};

use super::{Connection, print_document};
use crate::exit::{Exit, Failure};
use crate::flags::MemberChange;
use crate::render::{self, Look, Output, View};

pub(super) fn stats(client: &Connection, output: &mut Output) -> Result<Exit, Failure> {
    let stats = client.stats()?;
    report(output, &stats, render::stats)
}

/// Looks again and again, until it is interrupted, or nobody reads it any more.
pub(super) fn watch_stats(client: &Connection, output: &mut Output, period: Duration) -> Result<Exit, Failure> {
    let mut before: Option<(Instant, StatsAnswer)> = None;
    // What a terminal shows of the look before, to be written over.
    let mut lines_shown = 0;
    for stats in client.stats_every(period) {
        let (now, stats) = (Instant::now(), stats?);
        if let Some((then, earlier)) = &before {
            let look = Look::new(earlier, &stats, (now - *then).as_secs_f64());
            let out = &mut output.out;
            match output.view {
                View::Json | View::Ndjson => {
                    render::document(out, &look.document(&stats.encode(Format::Json, false))?)?;
                }
                View::Human => {
                    if lines_shown > 0 {
                        // Up to the first of them, and clear from there.
                        write!(out, "\x1b[{lines_shown}F\x1b[J")?;
                    }
                    let mut text = Vec::new();
                    render::groups(&mut text, output.colour, &look.groups())?;
                    out.write_all(&text)?;
                    lines_shown = text.iter().filter(|byte| **byte == b'\n').count();
                }
                View::Table => render::groups(out, output.colour, &look.groups())?,
                View::Piped | View::Tsv | View::Raw | View::Env => look.line(out)?,
            }
        } else if matches!(output.view, View::Piped | View::Tsv | View::Raw) {
            Look::heading(&mut output.out)?;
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

/// An older server has no route for them.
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
            let none = || format!("the cluster has no member {named}; `kvcli status` lists them");
            found.ok_or_else(|| Failure::usage(none()))?.id
        }
    };
    let done = match change {
        MemberChange::Lead => client.lead(member).map(|()| "leads"),
        MemberChange::Remove if has_partitions(client)? => client
            .remove_member(member)
            .map(|()| "goes once the others have copied its replicas; `kvcli status --wait` shows the progress"),
        MemberChange::Remove => {
            client.remove_member(member).map(|()| "is no member any more; its server ends by itself")
        }
    };
    output.note(format!("member {member} {}", done?))?;
    Ok(Exit::Ok)
}

pub(super) fn whoami(client: &Connection, output: &mut Output) -> Result<Exit, Failure> {
    let whoami = client.whoami()?;
    if output.view.is_for_people() {
        writeln!(output.out, "{}", whoami_line(&whoami))?;
        return Ok(Exit::Ok);
    }
    print_document(output, &whoami.encode(Format::Json, false))
}

/// For people: who they are, and what they may do.
pub(super) fn whoami_line(whoami: &WhoamiAnswer) -> String {
    let keys = |prefixes: &[String]| {
        let keys = prefixes.iter().map(|prefix| if prefix.is_empty() { "every key" } else { prefix }.to_owned());
        keys.collect::<Vec<_>>().join(", ")
    };
    let WhoamiAnswer { name, read, write, admin, databases, .. } = whoami;
    let name = name.as_deref().unwrap_or("nobody in particular: the server asks for no token");
    let rights = match (admin, read.is_empty(), write.is_empty()) {
        (true, _, _) => format!("you are {name}, and may do everything"),
        (false, true, true) => format!("you are {name}, and may see the server's figures"),
        (false, false, true) => format!("you are {name}, and may read {}", keys(read)),
        (false, true, false) => format!("you are {name}, and may write {}", keys(write)),
        (false, false, false) => format!("you are {name}, and may read {}, and write {}", keys(read), keys(write)),
    };
    let Some(databases) = databases else { return rights };
    let numbers: Vec<String> = databases.iter().map(u8::to_string).collect();
    format!("{rights}, only in database {}", numbers.join(" or "))
}

pub(super) fn snapshot(client: &Connection, output: &mut Output) -> Result<Exit, Failure> {
    let revision = client.snapshot()?;
    output.note(format!("a snapshot of revision {revision} is made"))?;
    Ok(Exit::Ok)
}

pub(super) fn ping(client: &Connection, output: &mut Output) -> Result<Exit, Failure> {
    let start = Instant::now();
    client.ping()?;
    let time_ms = start.elapsed().as_micros() as f64 / 1_000.0;
    if output.view.is_for_people() {
        writeln!(output.out, "ready, answered in {time_ms:.2} ms")?;
        return Ok(Exit::Ok);
    }
    let answer = serde_json::json!({ "ready": true, "time_ms": time_ms });
    print_document(output, answer.to_string().as_bytes())
}

/// For people in groups, for programs as a document.
fn report<M: Message>(output: &mut Output, answer: &M, groups: fn(&M) -> Vec<render::Group>) -> Result<Exit, Failure> {
    if !output.view.is_for_people() {
        return print_document(output, &answer.encode(Format::Json, false));
    }
    render::groups(&mut output.out, output.colour, &groups(answer))?;
    Ok(Exit::Ok)
}
