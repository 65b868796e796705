//! Finds the members in an area. A search visits the cell of the area's center and up to eight neighbors, in Redis's order, so
//! that unsorted results agree too.

use std::cmp::Ordering;

use kvd_types::collections::{Contents, Direction};
use kvd_types::{Answer, Call, Error, Item, Kind, Operands};

use super::cell::{Cell, LEVEL_MAX};
use super::point::{EARTH_RADIUS_METERS, Point, RADIANS_PER_DEGREE, write_distance};
use super::query::{Form, Query, Shape, Stored};
use crate::commands::sorted_sets::store;
use crate::members::{Strings, charge_member, push, reserve_items};
use crate::ordering::{Keyed, number_key, sort_first};

/// Half of the width of the Web Mercator projection.
const MERCATOR_METERS: f64 = 20_037_726.37;

/// The steps to the east and to the north from the center's cell to each cell of a search.
const STEPS: [(i32, i32); 9] = [(0, 0), (0, 1), (0, -1), (1, 0), (-1, 0), (1, 1), (-1, 1), (1, -1), (-1, -1)];

/// The number of matches that a search makes space for in advance.
const RESERVED_MATCHES: usize = 64;

/// A bound on the rounding errors of a distance.
const ROUNDING_METERS: f64 = 1.0;

struct Area {
    center: Point,
    shape: Shape,
    unit_meters: f64,
}

#[derive(Clone, Copy)]
struct Match {
    /// The index of the member's name among the names of all matches.
    name_at: usize,
    score: f64,
    meters: f64,
}

/// Runs GEOSEARCH, GEORADIUS or one of their variants.
pub(super) fn search(call: &mut Call, form: Form) -> Result<(), Error> {
    let source = usize::from(form == Form::SearchStore);
    let index = call.keys.get(source, Kind::SortedSet)?;
    let query = Query::parse(call.arguments, form, index)?;

    let mut names = Strings::with_capacity(RESERVED_MATCHES);
    let mut matches = Vec::new();
    if let Some((index, shape)) = index.zip(query.shape) {
        let area = Area { center: query.center, shape, unit_meters: query.unit_meters };
        let limit = if query.accepts_any { query.count } else { None };
        matches = area.find(call.keys, index, limit.unwrap_or(usize::MAX), &mut names)?;
    }

    let wants_nearest = query.count.is_some() && !query.accepts_any;
    if let Some(direction) = query.order.or(wants_nearest.then_some(Direction::Forward)) {
        let sign = if direction == Direction::Forward { 1.0 } else { -1.0 };
        reserve_items::<(Keyed, Match)>(matches.len())?;
        let mut order = matches.iter().map(|found| number_key(sign * found.meters)).zip(0..).collect();
        sort_first(&mut order, query.count.unwrap_or(usize::MAX), &|_, _| Ordering::Equal);
        matches = order.iter().map(|(_, index)| matches[*index]).collect();
    }

    let Some(stored) = query.stored else {
        write_matches(call.reply, &matches, &names, &query);
        return Ok(());
    };
    let scored = |found: Match| match stored {
        Stored::Positions => (names.get(found.name_at), found.score),
        Stored::Distances => (names.get(found.name_at), found.meters / query.unit_meters),
    };
    let event = if form == Form::SearchStore { "geosearchstore" } else { "georadiusstore" };
    // Of several STORE options, the last one counts.
    let destination = if form == Form::SearchStore { 0 } else { call.keys.count() - 1 };
    store(call, destination, matches.into_iter().map(scored), event)
}

fn write_matches(reply: &mut Answer, matches: &[Match], names: &Strings, query: &Query) {
    reply.push(Item::Array(matches.len()));

    for found in matches {
        if query.detail_count() > 0 {
            reply.push(Item::Array(1 + query.detail_count()));
        }
        reply.bytes(names.get(found.name_at));
        if query.with_distance {
            write_distance(reply, found.meters / query.unit_meters);
        }
        if query.with_hash {
            reply.push(Item::Integer(found.score as i64));
        }
        if query.with_coordinates {
            Cell::from_score(found.score).center().write(reply);
        }
    }
}

impl Area {
    /// Returns up to `limit` members in the area, and adds their names to `names`.
    fn find(&self, keys: &Operands, index: &Contents, limit: usize, names: &mut Strings) -> Result<Vec<Match>, Error> {
        let mut matches = Vec::with_capacity(RESERVED_MATCHES);

        for cell in self.cells() {
            let scores = cell.scores();
            let ranks = index.rank_by_score(scores.start, b"")..index.rank_by_score(scores.end, b"");
            let mut members = index.by_score(ranks, Direction::Forward);

            while matches.len() < limit
                && let Some((name, score)) = members.next_pair()
            {
                charge_member(keys, name.len())?;
                if let Some(meters) = self.distance_if_inside(Cell::from_score(score).center()) {
                    push(&mut matches, Match { name_at: names.len(), score, meters })?;
                    names.push(name)?;
                }
            }
        }
        Ok(matches)
    }

    /// Returns the distance from the center in meters, if the area contains `point`.
    fn distance_if_inside(&self, point: Point) -> Option<f64> {
        match self.shape {
            // The latitude alone rules out many points, without any trigonometry.
            Shape::Circle { radius }
                if point.meters_north_or_south(self.center) > radius * self.unit_meters + ROUNDING_METERS =>
            {
                None
            }
            Shape::Circle { radius } => {
                Some(self.center.meters_to(point)).filter(|meters| *meters <= radius * self.unit_meters)
            }
            Shape::Box { width, height } => {
                let on_meridian = Point { longitude: self.center.longitude, ..point };
                let is_outside = point.meters_north_or_south(self.center) > height * self.unit_meters / 2.0
                    || point.meters_to(on_meridian) > width * self.unit_meters / 2.0;
                (!is_outside).then(|| self.center.meters_to(point))
            }
        }
    }

    /// Returns the southwest and northeast corners of a box that contains the area.
    fn bounds(&self) -> (Point, Point) {
        let (half_width, half_height) = match self.shape {
            Shape::Circle { radius } => (radius, radius),
            Shape::Box { width, height } => (width / 2.0, height / 2.0),
        };
        let Point { longitude, latitude } = self.center;

        // The area spans the most degrees of longitude at its edge towards the nearer pole.
        let north = self.unit_meters * half_height / EARTH_RADIUS_METERS / RADIANS_PER_DEGREE;
        let edge_latitude = if latitude < 0.0 { latitude - north } else { latitude + north };
        let edge_scale = (edge_latitude * RADIANS_PER_DEGREE).cos();
        let east = self.unit_meters * half_width / EARTH_RADIUS_METERS / edge_scale / RADIANS_PER_DEGREE;

        let southwest = Point { longitude: longitude - east, latitude: latitude - north };
        let northeast = Point { longitude: longitude + east, latitude: latitude + north };
        (southwest, northeast)
    }

    /// Estimates the finest level at which nine cells cover the area.
    fn estimate_level(&self) -> u32 {
        let radius = match self.shape {
            Shape::Circle { radius } => radius,
            Shape::Box { width, height } => ((width / 2.0) * (width / 2.0) + (height / 2.0) * (height / 2.0)).sqrt(),
        };
        let mut meters = radius * self.unit_meters;
        if meters == 0.0 {
            return LEVEL_MAX;
        }

        let mut doublings: u32 = 0;
        while meters < MERCATOR_METERS {
            meters *= 2.0;
            doublings += 1;
        }

        // Cells are narrower near the poles.
        let latitude = self.center.latitude.abs();
        let margin = 1 + u32::from(latitude > 66.0) + u32::from(latitude > 80.0);
        doublings.saturating_sub(margin).clamp(1, LEVEL_MAX)
    }

    /// Returns the cells that can have members of the area.
    fn cells(&self) -> Vec<Cell> {
        let (southwest, northeast) = self.bounds();
        let mut level = self.estimate_level();

        let estimate = Cell::containing(self.center, level);
        let is_too_fine = estimate.neighbor(0, 1).latitudes().end < northeast.latitude
            || estimate.neighbor(0, -1).latitudes().start > southwest.latitude
            || estimate.neighbor(1, 0).longitudes().end < northeast.longitude
            || estimate.neighbor(-1, 0).longitudes().start > southwest.longitude;
        if is_too_fine && level > 1 {
            level -= 1;
        }

        let middle = Cell::containing(self.center, level);
        let is_beyond_area = |east: i32, north: i32| {
            north < 0 && middle.latitudes().start < southwest.latitude
                || north > 0 && middle.latitudes().end > northeast.latitude
                || east < 0 && middle.longitudes().start < southwest.longitude
                || east > 0 && middle.longitudes().end > northeast.longitude
        };

        let mut cells = Vec::with_capacity(STEPS.len());
        for (east, north) in STEPS {
            let cell = middle.neighbor(east, north);
            if (level == 1 || !is_beyond_area(east, north)) && !cells.contains(&cell) {
                cells.push(cell);
            }
        }
        cells
    }
}
