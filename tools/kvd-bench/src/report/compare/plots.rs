//! Defines the plots of the server comparison.

use super::{CPU, distinct, values};
use crate::args::Part;
use crate::report::plot::{self, Line};
use crate::report::statistics::median;
use crate::results::{
    CONNECTIONS, CompareResults, DEPTHS, GROWTH, KEYS, PACES, growth_name, keys_name, load_name, pace_name, store_name,
};

pub(in crate::report) struct Plot {
    pub(in crate::report) file: String,
    pub(in crate::report) title: String,
    pub(in crate::report) svg: String,
}

/// Points on the x axis, each with its workload name in the raw data.
type Places = Vec<(f64, String)>;

/// A plot definition: (benchmark, file name, title, x-axis label, x values, metrics).
type Wanted<'p> = (Part, &'static str, &'static str, &'static str, &'p Places, &'static [&'static str]);

/// Servers in colour order, so that each has the same colour in every plot.
const SIDES: [&str; 5] = ["kvd", "redis", "memcached", "fasthttp", "epoll loop"];

/// Returns the plots for which results exist.
pub(in crate::report) fn plots(results: &CompareResults) -> Vec<Plot> {
    let places = |all: &[usize], name: &dyn Fn(usize) -> String| -> Places {
        all.iter().map(|&each| (each as f64, name(each))).collect()
    };
    let depths = places(&DEPTHS, &|depth| load_name("GET", 64, 50, depth));
    let connections = places(&CONNECTIONS, &|connections| load_name("GET", 64, connections, 16));
    let paces = places(&PACES.map(|pace| pace as usize), &|pace| pace_name(pace as u32));
    let keys = places(&KEYS.map(|keys| keys as usize), &|keys| keys_name(keys as u32, 64));
    // Skip the smallest store, whose memory use is lost in the noise.
    let many_keys = places(&KEYS.map(|keys| keys as usize)[1..], &|keys| store_name(keys as u32));
    let growth = places(&GROWTH.map(|keys| keys as usize), &|keys| growth_name(keys as u32));
    let (deep, clients, number) = ("requests in one write", "connections", "keys");
    let (resp, at_once) = ("GET over RESP", "GET over RESP, 16 deep");
    let all: [Wanted<'_>; 10] = [
        (Part::Resp, "resp-throughput", resp, deep, &depths, &["keys/s"]),
        (Part::Resp, "resp-cpu", resp, deep, &depths, &[CPU]),
        (Part::Resp, "connections-throughput", at_once, clients, &connections, &["keys/s"]),
        (Part::Resp, "connections-cpu", at_once, clients, &connections, &[CPU]),
        (Part::Rest, "rest-throughput", "GET over HTTP", deep, &depths, &["keys/s"]),
        (Part::Rest, "rest-cpu", "GET over HTTP", deep, &depths, &[CPU]),
        (Part::Latency, "latency", resp, "thousands of requests/s", &paces, &["p50, us", "p99.9, us"]),
        (Part::Keys, "keys-cpu", "GET over RESP, 64 deep", number, &keys, &[CPU]),
        (Part::Keys, "keys-memory", "Memory", number, &many_keys, &["resident bytes per key"]),
        (Part::Growth, "growth", "GET while a store grows", number, &growth, &["p99.9, us", "longest, us"]),
    ];
    let draw = |(part, name, title, x_name, places, figures): Wanted<'_>| {
        let compared = results.get(&part)?;
        let mut lines = Vec::new();
        for side in distinct(&compared.figures, |figure| &figure.side) {
            let colour = SIDES.iter().position(|each| *each == side).unwrap_or(SIDES.len());
            for (nth, figure) in figures.iter().enumerate() {
                let at = |(x, what): &(f64, String)| (*x, median(values(compared, what, figure, side)));
                let points = places.iter().map(at).filter(|(_, y)| *y > 0.0).collect();
                let which = if figures.len() > 1 { format!("{side}: {figure}") } else { side.to_owned() };
                lines.push(Line { name: which, colour, is_dashed: nth > 0, points });
            }
        }
        let y_name = if figures.len() > 1 { "microseconds" } else { figures[0] };
        let svg = plot::svg(title, x_name, y_name, &lines)?;
        Some(Plot { file: format!("{name}.svg"), title: format!("{title}: {y_name}"), svg })
    };
    all.into_iter().filter_map(draw).collect()
}
