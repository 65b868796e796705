//! Checks the server comparison against its performance targets.

use super::words::words;
use super::{CLIENT_CPU, CPU, values};
use crate::args::Part;
use crate::report::statistics::{median, ratios};
use crate::report::targets::{Bound, Verdict};
use crate::results::CompareResults;

/// The baseline that a result is divided by.
#[derive(Clone, Copy)]
enum Baseline {
    /// Another server's value of the metric.
    Side(&'static str),
    /// Another metric on the same server.
    Figure(&'static str),
    Nothing,
}
use Baseline::{Figure, Nothing, Side};

/// A target: (benchmark, workload, metric, server, baseline, bound).
type Target = (Part, &'static str, &'static str, &'static str, Baseline, Bound);

const ONE: &str = "GET, 64 B, 50 connections, 1 deep";
pub(super) const SOME: &str = "GET, 64 B, 50 connections, 16 deep";
const MANY: &str = "GET, 64 B, 50 connections, 64 deep";
const GET_BATCH: &str = "get of 100 keys, 64 B, 50 connections, 1 deep";
const OVERLOAD: &str = "three times as many";

const TARGETS: [Target; 18] = [
    (Part::Resp, ONE, CPU, "kvd", Side("redis"), Bound::at_most(0.8, 0.7, "x")),
    (Part::Resp, SOME, CPU, "kvd", Side("redis"), Bound::at_most(0.4, 0.25, "x")),
    (Part::Resp, MANY, CPU, "kvd", Side("redis"), Bound::at_most(0.33, 0.2, "x")),
    (Part::Resp, ONE, CLIENT_CPU, "redis", Figure(CPU), Bound::at_most(0.33, 0.2, "x")),
    (Part::Resp, SOME, CLIENT_CPU, "redis", Figure(CPU), Bound::at_most(0.33, 0.2, "x")),
    (Part::Resp, MANY, CLIENT_CPU, "redis", Figure(CPU), Bound::at_most(0.33, 0.2, "x")),
    (Part::Rest, ONE, CPU, "kvd", Side("epoll loop"), Bound::at_most(1.12, 1.05, "x")),
    (Part::Rest, SOME, CPU, "kvd", Side("epoll loop"), Bound::at_most(1.12, 1.05, "x")),
    (Part::Rest, MANY, CPU, "kvd", Side("epoll loop"), Bound::at_most(1.12, 1.05, "x")),
    (Part::Rest, ONE, CPU, "kvd", Side("fasthttp"), Bound::at_most(0.85, 0.75, "x")),
    (Part::Rest, SOME, CPU, "kvd", Side("fasthttp"), Bound::at_most(0.85, 0.75, "x")),
    (Part::Rest, MANY, CPU, "kvd", Side("fasthttp"), Bound::at_most(0.85, 0.75, "x")),
    (Part::Batches, GET_BATCH, CPU, "kvd, REST with JSON", Side("redis"), Bound::at_most(0.7, 0.4, "x")),
    (Part::Batches, GET_BATCH, CPU, "kvd, REST with CBOR", Side("redis"), Bound::at_most(0.7, 0.4, "x")),
    (Part::Journal, "SET, 64 B, 50 connections, 16 deep", CPU, "kvd", Side("redis"), Bound::at_most(0.5, 0.35, "x")),
    (Part::Overload, OVERLOAD, "requests/s of the peak before and after", "kvd", Nothing, Bound::at_least(0.9, 0.97)),
    (Part::Process, "get of one key", "milliseconds", "kvd", Side("redis"), Bound::at_most(1.5, 1.0, "x")),
    (Part::Memory, "an idle connection", "resident bytes", "kvd, HTTP", Nothing, Bound::at_most(12288.0, 8192.0, " B")),
];

/// Evaluates the targets for which results exist.
pub(super) fn verdicts(results: &CompareResults) -> Vec<Verdict> {
    let verdict = |(part, what, figure, side, beside, bound): &Target| {
        let compared = results.get(part)?;
        let ours = values(compared, what, figure, side);
        let (measured, note) = match *beside {
            Side(other) => (median(&ratios(ours, values(compared, what, figure, other))), other.to_owned()),
            Figure(other) => (median(&ratios(ours, values(compared, what, other, side))), format!("{side}: {other}")),
            Nothing => (median(ours), (*side).to_owned()),
        };
        let what = format!("{}: {what}: {figure}", words(*part).0);
        (!measured.is_nan()).then_some(Verdict { what, measured, bound: *bound, note })
    };
    TARGETS.iter().filter_map(verdict).collect()
}
