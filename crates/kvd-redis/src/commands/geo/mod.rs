//! The geospatial commands. An index is a sorted set, and a member's score is the 52-bit geohash of its position, as in Redis.

mod cell;
mod point;
mod query;
mod search;

use std::borrow::Cow;

use kvd_types::collections::Contents;
use kvd_types::{Call, Error, Item, Kind};

use self::cell::{Cell, score_of};
use self::point::{Point, parse_unit, write_distance};
use self::query::{Form, keys_with_store};
use self::search::search;
use super::sorted_sets::zadd;
use crate::arguments::{SYNTAX, is};
use crate::spec::{CommandSpec, commands};

pub(super) const COMMANDS: &[CommandSpec] = commands! {
    "geoadd" -5 [WRITE DENYOOM] ONE Geo "3.2.0" "O(M log N) for M members"
        "key [NX|XX] [CH] longitude latitude member [longitude latitude member ...]"
        "Adds members to a geospatial index, or moves them." Operation(geoadd);
    "geodist" -4 [READ] ONE Geo "3.2.0" "O(log N)"
        "key member1 member2 [M|KM|FT|MI]" "Measures how far apart two members are, in meters by default."
        Operation(geodist);
    "geohash" -2 [READ] ONE Geo "3.2.0" "O(M log N) for M members"
        "key [member [member ...]]" "Returns the standard geohash of each member." Operation(geohash);
    "geopos" -2 [READ] ONE Geo "3.2.0" "O(M log N) for M members"
        "key [member [member ...]]" "Returns the longitude and latitude of each member." Operation(geopos);
    "georadius" -6 [WRITE DENYOOM MOVABLE_KEYS] (ONE.found_by(keys_with_store)) Geo "3.2.0" "O(log N + M) for M nearby members"
        "key longitude latitude radius <M|KM|FT|MI> [WITHCOORD] [WITHDIST] [WITHHASH] [COUNT count [ANY]] [ASC|DESC] \
         [STORE key|STOREDIST key]"
        "Returns or stores the members within a radius of a position." Operation(|call| search(call, Form::Radius));
    "georadius_ro" -6 [READ] ONE Geo "3.2.10" "O(log N + M) for M nearby members"
        "key longitude latitude radius <M|KM|FT|MI> [WITHCOORD] [WITHDIST] [WITHHASH] [COUNT count [ANY]] [ASC|DESC]"
        "Returns the members within a radius of a position." Operation(|call| search(call, Form::RadiusReadOnly));
    "georadiusbymember" -5 [WRITE DENYOOM MOVABLE_KEYS] (ONE.found_by(keys_with_store)) Geo "3.2.0"
        "O(log N + M) for M nearby members"
        "key member radius <M|KM|FT|MI> [WITHCOORD] [WITHDIST] [WITHHASH] [COUNT count [ANY]] [ASC|DESC] \
         [STORE key|STOREDIST key]"
        "Returns or stores the members within a radius of a member." Operation(|call| search(call, Form::ByMember));
    "georadiusbymember_ro" -5 [READ] ONE Geo "3.2.10" "O(log N + M) for M nearby members"
        "key member radius <M|KM|FT|MI> [WITHCOORD] [WITHDIST] [WITHHASH] [COUNT count [ANY]] [ASC|DESC]"
        "Returns the members within a radius of a member." Operation(|call| search(call, Form::ByMemberReadOnly));
    "geosearch" -7 [READ] ONE Geo "6.2.0" "O(log N + M) for M nearby members"
        "key <FROMMEMBER member|FROMLONLAT longitude latitude> \
         <BYRADIUS radius <M|KM|FT|MI>|BYBOX width height <M|KM|FT|MI>> [ASC|DESC] \
         [COUNT count [ANY]] [WITHCOORD] [WITHDIST] [WITHHASH]"
        "Returns the members in a circle or a box." Operation(|call| search(call, Form::Search));
    "geosearchstore" -8 [WRITE DENYOOM] DESTINATION_AND_SOURCE Geo "6.2.0" "O(log N + M) for M nearby members"
        "destination source <FROMMEMBER member|FROMLONLAT longitude latitude> \
         <BYRADIUS radius <M|KM|FT|MI>|BYBOX width height <M|KM|FT|MI>> \
         [ASC|DESC] [COUNT count [ANY]] [STOREDIST]"
        "Stores the members in a circle or a box." Operation(|call| search(call, Form::SearchStore));
};

/// Returns the position of a member.
fn position(index: Option<&Contents>, member: &[u8]) -> Option<Point> {
    Some(Cell::from_score(index?.score(member)?).center())
}

/// Runs ZADD with the geohash of each position as its score.
fn geoadd(call: &mut Call) -> Result<(), Error> {
    let is_option = |word: &[u8]| is(word, "nx") || is(word, "xx") || is(word, "ch");
    let option_count = call.arguments[2..].iter().take_while(|word| is_option(word)).count();
    let (head, rest) = call.arguments.split_at(2 + option_count);

    let has_option = |option| head[2..].iter().any(|word| is(word, option));
    let (positions, []) = rest.as_chunks() else { return Err(SYNTAX) };
    if has_option("nx") && has_option("xx") {
        return Err(SYNTAX);
    }

    let mut arguments: Vec<Cow<[u8]>> = head.iter().map(|word| Cow::Borrowed(&**word)).collect();
    for [longitude, latitude, member] in positions {
        let score = score_of(Point::parse(longitude, latitude)?);
        arguments.extend([Cow::Owned(score.to_string().into_bytes()), Cow::Borrowed(&**member)]);
    }
    zadd(&mut Call { keys: call.keys, arguments: &arguments, reply: call.reply, limits: call.limits })
}

fn geodist(call: &mut Call) -> Result<(), Error> {
    let unit_meters = match &call.arguments[4..] {
        [] => 1.0,
        [unit] => parse_unit(unit)?,
        _ => return Err(SYNTAX),
    };

    let index = call.keys.get(0, Kind::SortedSet)?;
    match position(index, &call.arguments[2]).zip(position(index, &call.arguments[3])) {
        Some((from, to)) => write_distance(call.reply, from.meters_to(to) / unit_meters),
        None => call.reply.push(Item::Null),
    }
    Ok(())
}

fn geohash(call: &mut Call) -> Result<(), Error> {
    let index = call.keys.get(0, Kind::SortedSet)?;
    let members = &call.arguments[2..];

    call.reply.push(Item::Array(members.len()));
    for member in members {
        let text = position(index, member).map(cell::standard_geohash);
        call.reply.bytes_or_null(text.as_ref().map(|text| &text[..]));
    }
    Ok(())
}

fn geopos(call: &mut Call) -> Result<(), Error> {
    let index = call.keys.get(0, Kind::SortedSet)?;
    let members = &call.arguments[2..];

    call.reply.push(Item::Array(members.len()));
    for member in members {
        match position(index, member) {
            Some(point) => point.write(call.reply),
            None => call.reply.push(Item::NullArray),
        }
    }
    Ok(())
}
