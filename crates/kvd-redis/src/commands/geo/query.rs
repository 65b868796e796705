//! Parses the arguments of GEOSEARCH, GEORADIUS and their variants. Errors are reported in the same order as in Redis.

use kvd_types::Error;
use kvd_types::collections::{Contents, Direction};

use super::point::{Point, parse_unit};
use super::position;
use crate::arguments::{Arguments, SYNTAX, float, integer, invalid, is};

/// The command whose syntax a request has.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Form {
    Radius,
    RadiusReadOnly,
    ByMember,
    ByMemberReadOnly,
    Search,
    SearchStore,
}

/// An area around a center, in the request's unit.
#[derive(Clone, Copy)]
pub(super) enum Shape {
    Circle { radius: f64 },
    Box { width: f64, height: f64 },
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Origin {
    Member,
    Coordinates,
}

/// The meaning of the destination's scores.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Stored {
    Positions,
    Distances,
}

#[derive(Default)]
pub(super) struct Query {
    origin: Option<Origin>,
    pub(super) center: Point,
    /// It is `None` only if the index is missing.
    pub(super) shape: Option<Shape>,
    pub(super) unit_meters: f64,
    /// The order by distance.
    pub(super) order: Option<Direction>,
    pub(super) count: Option<usize>,
    /// Whether the search stops after `count` members, instead of returning the nearest.
    pub(super) accepts_any: bool,
    pub(super) with_distance: bool,
    pub(super) with_hash: bool,
    pub(super) with_coordinates: bool,
    pub(super) stored: Option<Stored>,
}

/// Finds the index of GEORADIUS or GEORADIUSBYMEMBER, and the keys of its STORE and STOREDIST options.
pub(super) fn keys_with_store(arguments: Arguments) -> Result<Vec<(usize, bool)>, Error> {
    let mut keys = vec![(1, false)];
    let mut position = 5;

    while position + 1 < arguments.len() {
        if is(&arguments[position], "store") || is(&arguments[position], "storedist") {
            position += 1;
            keys.push((position, true));
        }
        position += 1;
    }
    Ok(keys)
}

impl Query {
    pub(super) fn parse(arguments: Arguments, form: Form, index: Option<&Contents>) -> Result<Query, Error> {
        let mut query = Query::default();

        let options_start = match form {
            Form::Radius | Form::RadiusReadOnly => {
                query.center = Point::parse(&arguments[2], &arguments[3])?;
                query.parse_circle(&arguments[4], &arguments[5])?;
                6
            }
            Form::ByMember | Form::ByMemberReadOnly => {
                if index.is_some() {
                    query.center_on_member(index, &arguments[2])?;
                    query.parse_circle(&arguments[3], &arguments[4])?;
                }
                5
            }
            Form::Search => 2,
            Form::SearchStore => {
                query.stored = Some(Stored::Positions);
                3
            }
        };

        let mut options = &arguments[options_start..];
        while let Some(option) = options.split_off_first() {
            let argument_count = query.parse_option(option, options, form, index)?;
            options = &options[argument_count..];
        }

        query.check(&arguments[0], form)?;
        Ok(query)
    }

    /// Parses one option, and returns how many of the arguments in `rest` belong to it.
    fn parse_option(
        &mut self,
        option: &[u8],
        rest: Arguments,
        form: Form,
        index: Option<&Contents>,
    ) -> Result<usize, Error> {
        let is_search = matches!(form, Form::Search | Form::SearchStore);
        let takes_destination = matches!(form, Form::Radius | Form::ByMember);
        let has_box = matches!(self.shape, Some(Shape::Box { .. }));
        let has_circle = matches!(self.shape, Some(Shape::Circle { .. }));

        match rest {
            _ if is(option, "withdist") => self.with_distance = true,
            _ if is(option, "withhash") => self.with_hash = true,
            _ if is(option, "withcoord") => self.with_coordinates = true,
            _ if is(option, "any") => self.accepts_any = true,
            _ if is(option, "asc") => self.order = Some(Direction::Forward),
            _ if is(option, "desc") => self.order = Some(Direction::Backward),
            _ if is(option, "storedist") && form == Form::SearchStore => self.stored = Some(Stored::Distances),
            [count, ..] if is(option, "count") => {
                let count = usize::try_from(integer(count)?).ok().filter(|count| *count > 0);
                self.count = Some(count.ok_or(invalid("ERR COUNT must be > 0"))?);
                return Ok(1);
            }
            [_, ..] if takes_destination && (is(option, "store") || is(option, "storedist")) => {
                self.stored = Some(if is(option, "store") { Stored::Positions } else { Stored::Distances });
                return Ok(1);
            }
            [member, ..] if is_search && is(option, "frommember") && self.origin != Some(Origin::Coordinates) => {
                self.origin = Some(Origin::Member);
                if index.is_some() {
                    self.center_on_member(index, member)?;
                }
                return Ok(1);
            }
            [longitude, latitude, ..]
                if is_search && is(option, "fromlonlat") && self.origin != Some(Origin::Member) =>
            {
                self.origin = Some(Origin::Coordinates);
                self.center = Point::parse(longitude, latitude)?;
                return Ok(2);
            }
            [radius, unit, ..] if is_search && is(option, "byradius") && !has_box => {
                self.parse_circle(radius, unit)?;
                return Ok(2);
            }
            [width, height, unit, ..] if is_search && is(option, "bybox") && !has_circle => {
                self.parse_box(width, height, unit)?;
                return Ok(3);
            }
            _ if is_search && is(option, "bypolygon") => {
                return Err(invalid("ERR kvd does not support the option BYPOLYGON; use BYBOX or BYRADIUS"));
            }
            _ => return Err(SYNTAX),
        }
        Ok(0)
    }

    fn center_on_member(&mut self, index: Option<&Contents>, member: &[u8]) -> Result<(), Error> {
        self.center = position(index, member).ok_or(invalid("ERR could not decode requested zset member"))?;
        Ok(())
    }

    fn parse_circle(&mut self, radius: &[u8], unit: &[u8]) -> Result<(), Error> {
        let radius = float(radius).map_err(|_| invalid("ERR need numeric radius"))?;
        if radius < 0.0 {
            return Err(invalid("ERR radius cannot be negative"));
        }

        self.unit_meters = parse_unit(unit)?;
        self.shape = Some(Shape::Circle { radius });
        Ok(())
    }

    fn parse_box(&mut self, width: &[u8], height: &[u8], unit: &[u8]) -> Result<(), Error> {
        let width = float(width).map_err(|_| invalid("ERR need numeric width"))?;
        let height = float(height).map_err(|_| invalid("ERR need numeric height"))?;
        if width < 0.0 || height < 0.0 {
            return Err(invalid("ERR height or width cannot be negative"));
        }

        self.unit_meters = parse_unit(unit)?;
        self.shape = Some(Shape::Box { width, height });
        Ok(())
    }

    /// Returns how many details follow each member's name in the reply.
    pub(super) fn detail_count(&self) -> usize {
        usize::from(self.with_distance) + usize::from(self.with_hash) + usize::from(self.with_coordinates)
    }

    /// Checks the combination of the options.
    fn check(&self, command: &[u8], form: Form) -> Result<(), Error> {
        let is_search = matches!(form, Form::Search | Form::SearchStore);
        let command = String::from_utf8_lossy(command);

        let message = if self.stored.is_some() && self.detail_count() > 0 {
            let subject = if is_search { "GEOSEARCHSTORE" } else { "STORE option in GEORADIUS" };
            format!("ERR {subject} is not compatible with WITHDIST, WITHHASH and WITHCOORD options")
        } else if is_search && self.origin.is_none() {
            format!("ERR exactly one of FROMMEMBER or FROMLONLAT can be specified for {command}")
        } else if is_search && self.shape.is_none() {
            format!("ERR exactly one of BYRADIUS and BYBOX can be specified for {command}")
        } else if self.accepts_any && self.count.is_none() {
            "ERR the ANY argument requires COUNT argument".to_owned()
        } else {
            return Ok(());
        };
        Err(Error::Invalid(message.into()))
    }
}
