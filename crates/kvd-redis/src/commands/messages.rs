//! Parses pub/sub commands and CLIENT TRACKING into an [`Action`].

use super::{Built, CommandSpec, action, container, help, integer, is};
use crate::action::{Action, Messages, Naming, Tracking, TrackingMode, TrackingOptions};
use crate::spec::commands;
use kvd_resp::error;
use kvd_resp::parse::Request;

pub(super) const COMMANDS: &[CommandSpec] = commands! {
    "client|caching" 3 [NOSCRIPT LOADING STALE ALLOW_BUSY] NONE Connection "6.0.0" "O(1)"
        "YES|NO" "Controls whether the keys of the next command are tracked." Plan(caching);
    "client|getredir" 2 [NOSCRIPT LOADING STALE ALLOW_BUSY] NONE Connection "6.0.0" "O(1)"
        "" "Returns the ID of the connection that gets the invalidations." Plan(getredir);
    "client|tracking" -3 [NOSCRIPT LOADING STALE NOT_QUEUED NEEDS_STORE] NONE Connection "6.0.0" "O(1)"
        "ON|OFF [REDIRECT client-id] [PREFIX prefix...] [BCAST] [OPTIN] [OPTOUT] [NOLOOP]"
        "Turns invalidations for a client-side cache on or off." Plan(tracking);
    "client|trackinginfo" 2 [NOSCRIPT LOADING STALE] NONE Connection "6.2.0" "O(1)"
        "" "Returns the tracking options of the connection." Plan(trackinginfo);
    "psubscribe" -2 [PUBSUB NOSCRIPT LOADING STALE NOT_QUEUED NEEDS_STORE SUBSCRIBES] NONE PubSub "2.0.0"
        "O(N) where N is the number of patterns"
        "pattern..." "Subscribes to all channels that match a pattern." Plan(psubscribe);
    "publish" 3 [PUBSUB LOADING STALE FAST NEEDS_STORE PUBLISHES] NONE PubSub "2.0.0"
        "O(N) where N is the number of receivers and of all patterns"
        "channel message" "Sends a message to the subscribers of a channel."
        Plan(|_, request| publish(request, Naming::Channel));
    "pubsub" -2 [CONTAINER] NONE PubSub "2.8.0" "Depends on subcommand."
        "" "A container for commands that inspect subscriptions." Plan(container);
    "pubsub|channels" -2 [PUBSUB LOADING STALE] NONE PubSub "2.8.0" "O(N) where N is the number of all channels"
        "[pattern]" "Returns the channels that have subscribers."
        Plan(|spec, request| channels(spec, request, Naming::Channel));
    "pubsub|help" 2 [LOADING STALE] NONE PubSub "6.2.0" "O(1)"
        "" "Lists the subcommands of PUBSUB and their arguments." Plan(help);
    "pubsub|numpat" 2 [PUBSUB LOADING STALE] NONE PubSub "2.8.0" "O(1)"
        "" "Returns how many patterns have subscribers." Plan(numpat);
    "pubsub|numsub" -2 [PUBSUB LOADING STALE] NONE PubSub "2.8.0" "O(N) where N is the number of channels"
        "[channel...]" "Returns how many subscribers each channel has." Plan(|_, request| numsub(request, Naming::Channel));
    "pubsub|shardchannels" -2 [PUBSUB LOADING STALE] NONE PubSub "7.0.0" "O(N) where N is the number of all shard channels"
        "[pattern]" "Returns the shard channels that have subscribers."
        Plan(|spec, request| channels(spec, request, Naming::Shard));
    "pubsub|shardnumsub" -2 [PUBSUB LOADING STALE] NONE PubSub "7.0.0" "O(N) where N is the number of shard channels"
        "[shardchannel...]" "Returns how many subscribers each shard channel has."
        Plan(|_, request| numsub(request, Naming::Shard));
    "punsubscribe" -1 [PUBSUB NOSCRIPT LOADING STALE NOT_QUEUED SUBSCRIBES] NONE PubSub "2.0.0"
        "O(N) where N is the number of patterns"
        "[pattern...]" "Unsubscribes from the given patterns, or from all patterns."
        Plan(|_, request| unsubscribe(request, Naming::Pattern));
    "spublish" 3 [PUBSUB LOADING STALE FAST NEEDS_STORE PUBLISHES] NONE PubSub "7.0.0" "O(N) where N is the number of receivers"
        "shardchannel message" "Sends a message to the subscribers of a shard channel."
        Plan(|_, request| publish(request, Naming::Shard));
    "ssubscribe" -2 [PUBSUB NOSCRIPT LOADING STALE NOT_QUEUED NEEDS_STORE SUBSCRIBES] NONE PubSub "7.0.0"
        "O(N) where N is the number of shard channels"
        "shardchannel..." "Subscribes to shard channels." Plan(|_, request| subscribe(request, Naming::Shard));
    "subscribe" -2 [PUBSUB NOSCRIPT LOADING STALE NOT_QUEUED NEEDS_STORE SUBSCRIBES] NONE PubSub "2.0.0"
        "O(N) where N is the number of channels"
        "channel..." "Subscribes to channels." Plan(|_, request| subscribe(request, Naming::Channel));
    "sunsubscribe" -1 [PUBSUB NOSCRIPT LOADING STALE NOT_QUEUED SUBSCRIBES] NONE PubSub "7.0.0"
        "O(N) where N is the number of shard channels"
        "[shardchannel...]" "Unsubscribes from the given shard channels, or from all shard channels."
        Plan(|_, request| unsubscribe(request, Naming::Shard));
    "unsubscribe" -1 [PUBSUB NOSCRIPT LOADING STALE NOT_QUEUED SUBSCRIBES] NONE PubSub "2.0.0"
        "O(N) where N is the number of channels"
        "[channel...]" "Unsubscribes from the given channels, or from all channels."
        Plan(|_, request| unsubscribe(request, Naming::Channel));
};

/// The maximum length of a channel name. The limit bounds the cost of pattern matching.
const CHANNEL_BYTES_MAX: usize = 64 << 10;

fn subscribe<'r>(request: &Request<'r>, naming: Naming) -> Built<'r> {
    let channels = request.from(1).map(channel).collect::<Result<_, _>>()?;
    action(Action::Messages(Messages::Subscribe(naming, channels)))
}

fn psubscribe<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    action(Action::Messages(Messages::Subscribe(Naming::Pattern, request.from(1).collect())))
}

fn unsubscribe<'r>(request: &Request<'r>, naming: Naming) -> Built<'r> {
    action(Action::Messages(Messages::Unsubscribe(naming, request.from(1).collect())))
}

fn publish<'r>(request: &Request<'r>, naming: Naming) -> Built<'r> {
    action(Action::Publish { naming, channel: channel(request.get(1))?, message: request.value(2) })
}

fn channels<'r>(spec: &CommandSpec, request: &Request<'r>, naming: Naming) -> Built<'r> {
    match request.len() {
        2 => action(Action::Messages(Messages::Channels(naming, b"*"))),
        3 => action(Action::Messages(Messages::Channels(naming, request.get(2)))),
        _ => Err(error::arity(spec.name)),
    }
}

fn numsub<'r>(request: &Request<'r>, naming: Naming) -> Built<'r> {
    action(Action::Messages(Messages::CountSubscribers(naming, request.from(2).collect())))
}

fn numpat<'r>(_: &'static CommandSpec, _: &Request<'r>) -> Built<'r> {
    action(Action::Messages(Messages::CountPatterns))
}

fn tracking<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    let mut options = TrackingOptions::default();
    let mut broadcast = false;
    let mut opt_in = false;
    let mut opt_out = false;
    let mut positions = 3..request.len();
    while let Some(at) = positions.next() {
        match request.get(at) {
            word if is(word, "bcast") => broadcast = true,
            word if is(word, "optin") => opt_in = true,
            word if is(word, "optout") => opt_out = true,
            word if is(word, "noloop") => options.no_loop = true,
            word if is(word, "prefix") => options.prefixes.push(request.get(positions.next().ok_or(error::SYNTAX)?)),
            word if is(word, "redirect") => {
                let id = integer(request, positions.next().ok_or(error::SYNTAX)?)?;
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

fn caching<'r>(_: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    action(Action::Tracking(Tracking::Caching(either(request.get(2), "yes", "no")?)))
}

fn getredir<'r>(_: &'static CommandSpec, _: &Request<'r>) -> Built<'r> {
    action(Action::Tracking(Tracking::GetRedirect))
}

fn trackinginfo<'r>(_: &'static CommandSpec, _: &Request<'r>) -> Built<'r> {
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
