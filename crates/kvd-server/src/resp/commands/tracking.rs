//! CLIENT TRACKING and its related commands.

use std::collections::BTreeSet;
use std::sync::Arc;

use kvd_redis::{TrackingMode, TrackingOptions};
use kvd_resp::error::{RespError, shown};
use kvd_store::Access;

use crate::pubsub::feed::{Feed, Tracker};
use crate::pubsub::tracked::{Broadcast, Cache};
use crate::resp::session::Session;
use crate::resp::session::subscriptions::NameMemory;
use crate::resp::session::tracking::Tracking;

/// Executes a tracking command. The caller must have called `begin_response`.
pub(crate) fn track(session: &mut Session<'_>, command: &kvd_redis::Tracking<'_>) -> Result<(), RespError> {
    match command {
        kvd_redis::Tracking::On(options) => track_on(session, options)?,
        kvd_redis::Tracking::Off => {
            session.listen().tracking = None;
            session.listener_changed();
        }
        kvd_redis::Tracking::Caching(is_yes) => caching(session, *is_yes)?,
        kvd_redis::Tracking::GetRedirect => {
            write_redirect(session);
            return Ok(());
        }
        kvd_redis::Tracking::Info => {
            write_tracking_info(session);
            return Ok(());
        }
    }
    session.output.simple("OK");
    Ok(())
}

fn track_on(session: &mut Session<'_>, options: &TrackingOptions<'_>) -> Result<(), RespError> {
    let shared = &session.service.shared;
    let id = session.client.id;
    let mode = options.mode;
    let channels = &session.server.channels;
    let key_bytes_max = session.server.config.limits.key_bytes_max;
    let engine = session.engine(&Access::Transaction)?;

    let find = |id| {
        let target = shared.clients.mailbox_of(id, session.login.principal.name());
        target.map(|target| (id, target)).ok_or("ERR The client ID you want redirect to does not exist")
    };
    let redirect = options.redirect.map(find).transpose()?;
    check_switch(session.tracking().map_or(mode, |tracking| tracking.mode), mode)?;
    NameMemory::check(channels, options.prefixes.iter().copied())?;
    let prefixes = if mode == TrackingMode::Broadcast && options.prefixes.is_empty() {
        vec![Box::default()]
    } else {
        merge_prefixes(session.tracking().map_or(&[], |tracking| &tracking.broadcast.prefixes), &options.prefixes)?
    };

    let listener = session.listen();
    let tracking = listener.tracking.get_or_insert_with(|| {
        let cache = Arc::new(Cache::new(Arc::clone(&listener.receiver), engine.revision()));
        Tracking {
            id,
            tracker: Tracker {
                feed: Feed::join(&shared.feed, channels, engine),
                cache: Arc::clone(&cache),
                key_bytes_max,
            },
            mode,
            broadcast: Arc::new(Broadcast { cache, prefixes: Vec::new() }),
            memory: NameMemory::new(channels),
            redirect: None,
            is_broken: false,
            is_exception: false,
            is_noting: false,
            writes: BTreeSet::new(),
        }
    });

    tracking.mode = mode;
    tracking.redirect = redirect;
    tracking.is_broken = false;
    tracking.is_exception = false;
    if !options.no_loop {
        tracking.writes.clear();
    }
    tracking.tracker.cache.set_no_loop(options.no_loop);

    for prefix in &options.prefixes {
        tracking.memory.add(prefix);
    }
    tracking.broadcast = Arc::new(Broadcast { cache: Arc::clone(&tracking.tracker.cache), prefixes });
    tracking.keys().add(id, &tracking.broadcast);
    session.listener_changed();
    Ok(())
}

fn caching(session: &mut Session<'_>, is_yes: bool) -> Result<(), RespError> {
    // Inside EXEC, `note_reads` has already applied this command.
    let is_in_exec = session.last_command.is_some_and(|spec| spec.name == "exec");
    let tracking = session.tracking_mut().ok_or(
        "ERR CLIENT CACHING can be called only when the client is in tracking mode with OPTIN or OPTOUT mode enabled",
    )?;
    if !tracking.takes_caching(is_yes) {
        let (word, mode) = if is_yes { ("YES", "OPTIN") } else { ("NO", "OPTOUT") };
        return Err(format!("ERR CLIENT CACHING {word} is only valid when tracking is enabled in {mode} mode.").into());
    }
    tracking.is_exception = !is_in_exec;
    Ok(())
}

fn write_redirect(session: &mut Session<'_>) {
    let id = session.tracking().map_or(-1, Tracking::redirect_id);
    session.output.integer(id);
}

fn write_tracking_info(session: &mut Session<'_>) {
    let words = session.tracking().map_or(vec!["off"], Tracking::words);
    let prefixes = session.tracking().map_or(Vec::new(), |tracking| tracking.broadcast.prefixes.clone());

    session.output.map(3);
    session.output.bulk(b"flags");
    session.output.set(words.len());
    for word in &words {
        session.output.bulk(word.as_bytes());
    }
    session.output.bulk(b"redirect");
    write_redirect(session);
    session.output.bulk(b"prefixes");
    session.output.array(prefixes.len());
    for prefix in &prefixes {
        session.output.bulk(prefix);
    }
}

fn check_switch(from: TrackingMode, to: TrackingMode) -> Result<(), RespError> {
    use TrackingMode::{Broadcast, OptIn, OptOut};
    let what = match (from, to) {
        (OptIn, OptOut) | (OptOut, OptIn) => "OPTIN/OPTOUT mode",
        _ if (from == Broadcast) != (to == Broadcast) => "BCAST mode on/off",
        _ => return Ok(()),
    };
    let advice = "before disabling tracking for this client, and then re-enabling it with a different mode.";
    Err(format!("ERR You can't switch {what} {advice}").into())
}

/// Merges and sorts two lists of prefixes. Fails if one prefix starts with another.
fn merge_prefixes(old: &[Box<[u8]>], new: &[&[u8]]) -> Result<Vec<Box<[u8]>>, RespError> {
    let mut all: Vec<_> = old.iter().map(|prefix| &**prefix).chain(new.iter().copied()).zip(0..).collect();
    all.sort_unstable();

    if let Some(&[shorter, longer]) = all.windows(2).find(|pair| pair[1].0.starts_with(pair[0].0)) {
        let (earlier, later) = if shorter.1 < longer.1 { (shorter, longer) } else { (longer, shorter) };
        let (first, which, second) =
            if earlier.1 < old.len() { (later, "an existing", earlier) } else { (earlier, "another provided", later) };
        let first = shown(first.0);
        let second = shown(second.0);
        let rule = "Prefixes for a single client must not overlap.";
        return Err(format!("ERR Prefix '{first}' overlaps with {which} prefix '{second}'. {rule}").into());
    }
    Ok(all.into_iter().map(|(prefix, _)| prefix.into()).collect())
}
