//! Parses pub/sub commands and CLIENT TRACKING into an [`Action`].

use super::{
    Action, Built, CommandSpec, Messages, Naming, Tracking, TrackingMode, TrackingOptions, action, integer, is,
};
use kvd_resp::error;
use kvd_resp::parse::Request;

/// The maximum length of a channel name. The limit bounds the cost of pattern matching.
const CHANNEL_BYTES_MAX: usize = 64 << 10;

/// Returns whether a pub/sub command applies to channels, patterns or shard channels.
fn naming(record: &CommandSpec) -> Naming {
    match record.name {
        "ssubscribe" | "sunsubscribe" | "spublish" | "pubsub|shardchannels" | "pubsub|shardnumsub" => Naming::Shard,
        _ => Naming::Channel,
    }
}

pub(super) fn subscribe<'r>(record: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    action(Action::Messages(Messages::Subscribe(
        naming(record),
        request.from(1).map(channel).collect::<Result<_, _>>()?,
    )))
}

pub(super) fn psubscribe<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    action(Action::Messages(Messages::Subscribe(Naming::Pattern, request.from(1).collect())))
}

pub(super) fn unsubscribe<'r>(record: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    action(Action::Messages(Messages::Unsubscribe(naming(record), request.from(1).collect())))
}

pub(super) fn punsubscribe<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    action(Action::Messages(Messages::Unsubscribe(Naming::Pattern, request.from(1).collect())))
}

pub(super) fn publish<'r>(record: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    action(Action::Publish { naming: naming(record), channel: channel(request.get(1))?, message: request.value(2) })
}

pub(super) fn channels<'r>(record: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    match request.len() {
        2 => action(Action::Messages(Messages::Channels(naming(record), b"*"))),
        3 => action(Action::Messages(Messages::Channels(naming(record), request.get(2)))),
        _ => Err(error::arity(record.name)),
    }
}

pub(super) fn numsub<'r>(record: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    action(Action::Messages(Messages::CountSubscribers(naming(record), request.from(2).collect())))
}

pub(super) fn numpat<'r>(_: &'static CommandSpec, _: &Request<'r>) -> Built<'r> {
    action(Action::Messages(Messages::CountPatterns))
}

pub(super) fn tracking<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    let mut options = TrackingOptions::default();
    let (mut broadcast, mut opt_in, mut opt_out) = (false, false, false);
    let mut places = 3..request.len();
    while let Some(at) = places.next() {
        match request.get(at) {
            word if is(word, "bcast") => broadcast = true,
            word if is(word, "optin") => opt_in = true,
            word if is(word, "optout") => opt_out = true,
            word if is(word, "noloop") => options.no_loop = true,
            word if is(word, "prefix") => options.prefixes.push(request.get(places.next().ok_or(error::SYNTAX)?)),
            word if is(word, "redirect") => {
                let id = integer(request, places.next().ok_or(error::SYNTAX)?)?;
                if options.redirect.replace(id).is_some() {
                    return Err("ERR A client can only redirect to a single other client".into());
                }
            }
            _ => return Err(error::SYNTAX.into()),
        }
    }
    if !either(request.get(2), "on", "off")? {
        return action(Action::Tracking(Tracking::Off));
    }
    if !broadcast && !options.prefixes.is_empty() {
        return Err("ERR PREFIX option requires BCAST mode to be enabled".into());
    }
    options.mode = match (broadcast, opt_in, opt_out) {
        (false, false, false) => TrackingMode::Reads,
        (false, true, false) => TrackingMode::OptIn,
        (false, false, true) => TrackingMode::OptOut,
        (true, false, false) => TrackingMode::Broadcast,
        (true, ..) => return Err("ERR OPTIN and OPTOUT are not compatible with BCAST".into()),
        (false, true, true) => return Err("ERR You can't specify both OPTIN mode and OPTOUT mode".into()),
    };
    action(Action::Tracking(Tracking::On(options)))
}

pub(super) fn caching<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    action(Action::Tracking(Tracking::Caching(either(request.get(2), "yes", "no")?)))
}

pub(super) fn getredir<'r>(_: &'static CommandSpec, _: &Request<'r>) -> Built<'r> {
    action(Action::Tracking(Tracking::GetRedirect))
}

pub(super) fn trackinginfo<'r>(_: &'static CommandSpec, _: &Request<'r>) -> Built<'r> {
    action(Action::Tracking(Tracking::Info))
}

fn channel(name: &[u8]) -> Result<&[u8], error::RespError> {
    if name.len() <= CHANNEL_BYTES_MAX {
        return Ok(name);
    }
    Err(format!("ERR channel name cannot be longer than {CHANNEL_BYTES_MAX} bytes, got {}", name.len()).into())
}

/// Returns `true` if `argument` is `first`, `false` if it is `second`, and a syntax error otherwise.
fn either(argument: &[u8], first: &str, second: &str) -> Result<bool, &'static str> {
    if is(argument, first) || is(argument, second) { Ok(is(argument, first)) } else { Err(error::SYNTAX) }
}
