//! Positions and distances on a spherical Earth. The order of the arithmetic matters, because results must equal Redis's.

use std::f64::consts::PI;

use kvd_types::{Answer, Error, Item};

use crate::arguments::{choice, float, invalid};

pub(super) const EARTH_RADIUS_METERS: f64 = 6_372_797.560_856;

pub(super) const LONGITUDE_MAX: f64 = 180.0;

/// The limit of the Web Mercator projection.
pub(super) const LATITUDE_MAX: f64 = 85.051_128_78;

pub(super) const RADIANS_PER_DEGREE: f64 = PI / 180.0;

const COORDINATE_PLACES: u32 = 17;

/// A position in degrees.
#[derive(Clone, Copy, Default)]
pub(super) struct Point {
    pub(super) longitude: f64,
    pub(super) latitude: f64,
}

impl Point {
    pub(super) fn parse(longitude: &[u8], latitude: &[u8]) -> Result<Point, Error> {
        let longitude = float(longitude)?;
        let latitude = float(latitude)?;

        if longitude.abs() > LONGITUDE_MAX || latitude.abs() > LATITUDE_MAX {
            let message = format!("ERR invalid longitude,latitude pair {longitude:.6},{latitude:.6}");
            return Err(Error::Invalid(message.into()));
        }
        Ok(Point { longitude, latitude })
    }

    /// Returns the distance along a meridian to the latitude of `other`.
    pub(super) fn meters_north_or_south(self, other: Point) -> f64 {
        EARTH_RADIUS_METERS * (other.latitude * RADIANS_PER_DEGREE - self.latitude * RADIANS_PER_DEGREE).abs()
    }

    /// Returns the great-circle distance, by the haversine formula.
    pub(super) fn meters_to(self, other: Point) -> f64 {
        let longitude_angle = other.longitude * RADIANS_PER_DEGREE - self.longitude * RADIANS_PER_DEGREE;
        let longitude_sine = (longitude_angle / 2.0).sin();
        if longitude_sine == 0.0 {
            return self.meters_north_or_south(other);
        }

        let from = self.latitude * RADIANS_PER_DEGREE;
        let to = other.latitude * RADIANS_PER_DEGREE;
        let latitude_sine = ((to - from) / 2.0).sin();
        let haversine = latitude_sine * latitude_sine + from.cos() * to.cos() * longitude_sine * longitude_sine;
        2.0 * EARTH_RADIUS_METERS * haversine.sqrt().asin()
    }

    /// Writes the coordinates with up to 17 decimal places.
    pub(super) fn write(self, reply: &mut Answer) {
        reply.push(Item::Array(2));
        for coordinate in [self.longitude, self.latitude] {
            let text = fixed_point(coordinate.is_sign_negative(), scaled_coordinate(coordinate), COORDINATE_PLACES);
            reply.push(Item::Decimal(text.trim_end_matches('0').trim_end_matches('.')));
        }
    }
}

/// Parses a unit of length, and returns it in meters.
pub(super) fn parse_unit(word: &[u8]) -> Result<f64, Error> {
    let units = [("m", 1.0), ("km", 1_000.0), ("ft", 0.3048), ("mi", 1_609.34)];
    choice(word, &units).ok_or(invalid("ERR unsupported unit provided. please use M, KM, FT, MI"))
}

/// Writes a distance with four decimal places.
pub(super) fn write_distance(reply: &mut Answer, distance: f64) {
    let scaled = (distance * 10_000.0).round_ties_even() as u64;
    reply.bytes(fixed_point(false, scaled, 4).as_bytes());
}

/// Returns the magnitude of a coordinate in units of its last decimal place, with ties rounded to even.
fn scaled_coordinate(coordinate: f64) -> u64 {
    let bits = coordinate.abs().to_bits();
    let significand = bits % (1 << 52) + (1 << 52);
    let shift = (1_075 - (bits >> 52)).min(120);

    let product = u128::from(significand) * 10_u128.pow(COORDINATE_PLACES);
    let below_half = (1 << (shift - 1)) - 1;
    ((product + below_half + (product >> shift & 1)) >> shift) as u64
}

/// Formats a number that is given in units of its last decimal place.
#[inline]
fn fixed_point(is_negative: bool, scaled: u64, places: u32) -> String {
    let one = 10_u64.pow(places);
    let mut digits = itoa::Buffer::new();

    let mut text = String::with_capacity(24);
    if is_negative {
        text.push('-');
    }
    text.push_str(digits.format(scaled / one));
    text.push('.');
    // Adding one keeps the fraction's leading zeros.
    text.push_str(&digits.format(one + scaled % one)[1..]);
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn coordinates_are_formatted_as_by_the_standard_library() {
        let mut rng = fastrand::Rng::with_seed(1);
        let random = (0..2_000).map(|step| (rng.f64() * 360.0 - 180.0) / 10_f64.powi(step % 20));
        let ties = (0..50).map(|step| f64::from(step) / f64::from(1 << 18));

        for coordinate in random.chain(ties).chain([180.0, -180.0]) {
            let text = fixed_point(coordinate < 0.0, scaled_coordinate(coordinate), COORDINATE_PLACES);
            assert_eq!(text, format!("{coordinate:.17}"));
        }
    }
}
