//! Geohashes. A grid divides the map into cells, and a cell's hash interleaves the bits of its column and its row. The members in
//! a cell therefore have consecutive scores.

use std::ops::Range;

use super::point::{LATITUDE_MAX, LONGITUDE_MAX, Point};

/// The number of bits in the column and in the row of a score.
pub(super) const LEVEL_MAX: u32 = 26;

/// A cell in the grid that has `2^level` columns and rows.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Cell {
    column: u32,
    row: u32,
    level: u32,
}

/// Returns the score of a member at `point`.
pub(super) fn score_of(point: Point) -> u64 {
    Cell::containing(point, LEVEL_MAX).hash()
}

/// Returns the standard geohash of a point, whose grid reaches the poles.
pub(super) fn standard_geohash(point: Point) -> [u8; 11] {
    const DIGITS: &[u8; 32] = b"0123456789bcdefghjkmnpqrstuvwxyz";
    let row = grid_index(point.latitude, 90.0, LEVEL_MAX);
    let hash = Cell { row, ..Cell::containing(point, LEVEL_MAX) }.hash();

    // The hash has too few bits for the last digit, which stays zero.
    let mut text = [b'0'; 11];
    for (index, digit) in text[..10].iter_mut().enumerate() {
        *digit = DIGITS[(hash >> (47 - 5 * index) & 31) as usize];
    }
    text
}

/// Returns the column or row of a coordinate that lies between `-max` and `max`.
fn grid_index(coordinate: f64, max: f64, level: u32) -> u32 {
    ((coordinate + max) / (2.0 * max) * f64::from(1 << level)) as u32
}

/// Returns the coordinates that a column or row covers.
fn grid_range(index: u32, max: f64, level: u32) -> Range<f64> {
    let edge = |index: u32| -max + f64::from(index) / f64::from(1 << level) * (2.0 * max);
    edge(index)..edge(index.wrapping_add(1))
}

/// The masks that keep every other group of 1, 2, 4, 8, 16 and 32 bits.
const MASKS: [u64; 6] = [
    0x5555_5555_5555_5555,
    0x3333_3333_3333_3333,
    0x0f0f_0f0f_0f0f_0f0f,
    0x00ff_00ff_00ff_00ff,
    0x0000_ffff_0000_ffff,
    0x0000_0000_ffff_ffff,
];

/// Moves each bit to twice its position.
fn spread(bits: u32) -> u64 {
    (0..5).rev().fold(bits.into(), |bits, step| (bits | bits << (1 << step)) & MASKS[step])
}

/// Reverses [`spread`], and ignores the bits at odd positions.
fn gather(bits: u64) -> u32 {
    (0..5).fold(bits & MASKS[0], |bits, step| (bits | bits >> (1 << step)) & MASKS[step + 1]) as u32
}

impl Cell {
    pub(super) fn containing(point: Point, level: u32) -> Cell {
        let column = grid_index(point.longitude, LONGITUDE_MAX, level);
        let row = grid_index(point.latitude, LATITUDE_MAX, level);
        Cell { column, row, level }
    }

    /// Decodes a score. Any score has a position, because ZADD can also write to an index.
    pub(super) fn from_score(score: f64) -> Cell {
        let hash = if score < 0.0 { (score as i64).cast_unsigned() } else { score as u64 };
        Cell { column: gather(hash >> 1), row: gather(hash), level: LEVEL_MAX }
    }

    fn hash(self) -> u64 {
        spread(self.column) << 1 | spread(self.row)
    }

    /// Returns the scores of the members in this cell.
    pub(super) fn scores(self) -> Range<f64> {
        let shift = 2 * (LEVEL_MAX - self.level);
        (self.hash() << shift) as f64..((self.hash() + 1) << shift) as f64
    }

    pub(super) fn longitudes(self) -> Range<f64> {
        grid_range(self.column, LONGITUDE_MAX, self.level)
    }

    pub(super) fn latitudes(self) -> Range<f64> {
        grid_range(self.row, LATITUDE_MAX, self.level)
    }

    pub(super) fn center(self) -> Point {
        let middle = |range: Range<f64>, max: f64| ((range.start + range.end) / 2.0).clamp(-max, max);
        Point { longitude: middle(self.longitudes(), LONGITUDE_MAX), latitude: middle(self.latitudes(), LATITUDE_MAX) }
    }

    /// Returns the cell that is this many steps to the east and to the north. The grid wraps around.
    pub(super) fn neighbor(self, east: i32, north: i32) -> Cell {
        let moved =
            |index: u32, steps| if steps == 0 { index } else { index.wrapping_add_signed(steps) % (1 << self.level) };
        Cell { column: moved(self.column, east), row: moved(self.row, north), level: self.level }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_position_has_the_score_and_geohash_that_redis_documents() {
        let score = score_of(Point { longitude: 13.361_389, latitude: 38.115_556 });
        assert_eq!(score, 3_479_099_956_230_698);

        let center = Cell::from_score(score as f64).center();
        assert_eq!(score_of(center), score);
        assert_eq!(&standard_geohash(center), b"sqc8b49rny0");
    }
}
