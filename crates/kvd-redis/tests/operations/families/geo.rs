//! Random requests for geospatial indexes.

use super::{Exchange, Family};
use crate::generator::Random;
use crate::reply::Reply;
use crate::{Request, Target, has_word, name_of};

pub(super) const FAMILY: Family = Family { name: "geo", templates: TEMPLATES, argument, is_defined, reconcile };

const TEMPLATES: &[(usize, &str)] = &[
    (1, "DEL <key>"),
    (6, "GEOADD <key> {{<longitude> <latitude> <member>}}"),
    (6, "GEOADD <key> [NX|XX] [CH] {<longitude> <latitude> <member>}"),
    (2, "GEODIST <key> <member> <member> [<unit>]"),
    (2, "(GEOHASH|GEOPOS) <key> [{<member>}]"),
    (1, "ZSCORE <key> <member>"),
    (
        6,
        "(GEORADIUS|GEORADIUS_RO) <key> <longitude> <latitude> <length> <unit> [WITHCOORD] [WITHDIST] [WITHHASH] \
         [COUNT <count> [ANY]] [ASC|DESC]",
    ),
    (
        4,
        "(GEORADIUSBYMEMBER|GEORADIUSBYMEMBER_RO) <key> <member> <length> <unit> [WITHCOORD] [WITHDIST] [COUNT <count> [ANY]] \
         [ASC|DESC]",
    ),
    (
        2,
        "(GEORADIUS <key> <longitude> <latitude> | GEORADIUSBYMEMBER <key> <member>) <length> <unit> [COUNT <count>] STORE <key>",
    ),
    (1, "GEORADIUS <key> <longitude> <latitude> <length> <unit> STOREDIST distances"),
    (
        10,
        "GEOSEARCH <key> (FROMMEMBER <member> | FROMLONLAT <longitude> <latitude>) \
         (BYRADIUS <length> <unit> | BYBOX <length> <length> <unit>) [ASC|DESC] [COUNT <count> [ANY]] [WITHCOORD] [WITHDIST]",
    ),
    (2, "GEOSEARCHSTORE <key> <key> FROMLONLAT <longitude> <latitude> BYBOX <length> <length> <unit> [COUNT <count>]"),
    (2, "GEOSEARCHSTORE distances <key> FROMMEMBER <member> BYRADIUS <length> <unit> STOREDIST"),
    (2, "ZRANGE distances 0 -1 WITHSCORES"),
];

/// Positions cluster around a few places, which include the equator, the date line and the edge of the map.
fn argument(name: &str, random: &mut Random) -> Option<String> {
    let mut near = |centers: &[f64], max: f64| {
        let center = centers[random.rng.usize(..centers.len())];
        let spread = [0.01, 2.0, 40.0][random.rng.usize(..3)];
        let coordinate = center + (random.rng.f64() - 0.5) * spread;
        format!("{:.7}", if coordinate.abs() < max { coordinate } else { 2.0 * center - coordinate })
    };

    Some(match name {
        "longitude" => near(&[13.4, 13.4, 0.0, 179.99, -179.99], 180.0),
        "latitude" => near(&[52.5, 52.5, 0.0, -85.0], 85.05),
        "length" => random.pick(&["0", "0.5", "30", "200", "1500", "9000", "100000"]),
        "unit" => random.pick(&["m", "km", "km", "KM", "ft", "mi"]),
        _ => return None,
    })
}

/// Redis does not define the order of members at the same distance. They occur when a damaged request has moved several members
/// to one position, or has written distances to an index.
fn is_defined(request: &Request, redis: &mut dyn Target) -> bool {
    let is_sorted = ["ASC", "DESC", "COUNT"].iter().any(|word| has_word(request, word));
    if !is_sorted {
        return true;
    }
    let Some(source) = request.get(if name_of(request) == "GEOSEARCHSTORE" { 2 } else { 1 }) else { return true };

    let mut reply = redis.call(&[b"ZRANGE", &source[..], b"0", b"-1", b"WITHSCORES"].map(<[u8]>::to_vec).to_vec());
    let strings = reply.strings();
    let scores = strings.iter().skip(1).step_by(2).map(|score| String::from_utf8_lossy(score).parse::<f64>().unwrap());
    scores.is_sorted_by(|one, other| one.floor() < other.floor())
}

/// The last digits of a stored distance depend on the C library's sine.
fn reconcile(exchange: &mut Exchange<'_>) {
    if name_of(exchange.request) != "ZRANGE" {
        return;
    }

    exchange.normalize(|reply| {
        reply.walk(&mut |reply| {
            if let Reply::Bytes(text) | Reply::Double(text) = reply
                && let Ok(score) = String::from_utf8_lossy(text).parse::<f64>()
                && score.fract() != 0.0
            {
                *text = format!("{score:.9e}").into_bytes();
            }
        });
    });
}
