//! Renders the server comparison: the targets, the plots, and a table per metric. Ratios are medians of per-round
//! ratios.

mod plots;
mod targets;
mod words;

use super::statistics::{cell, ratios};
use super::tables::{self, table};
use crate::results::{CompareResults, Compared, Metric};
pub(super) use plots::plots;

pub(super) const CPU: &str = "server CPU per key, us";
const CLIENT_CPU: &str = "client CPU per key, us";

/// Renders the section. `link` maps a plot's file name to its path relative to the report.
pub(super) fn section(results: &CompareResults, link: impl Fn(&str) -> String) -> String {
    let mut text = words::SETUP.to_owned();
    let verdicts = tables::verdicts(&targets::verdicts(results)).unwrap_or_default();
    text += &format!("\n### Targets of the server\n\n{verdicts}");
    for plot in plots(results) {
        text += &format!("\n![{}]({})\n", plot.title, link(&plot.file));
    }
    for (part, compared) in results {
        let (title, words) = words::words(*part);
        text += &format!("\n### {title}\n\n{words}\n\n{}\n", facts(compared));
        for figure in distinct(&compared.figures, |figure| &figure.figure) {
            text += &format!("\n{}", figure_table(compared, figure));
        }
    }
    text
}

fn facts(compared: &Compared) -> String {
    let Compared { machine, command, servers, rounds, seconds, .. } = compared;
    let servers: Vec<&str> = servers.values().map(String::as_str).collect();
    format!(
        "{}, {} cores, Linux {}, load average before: {}; commit {}; {rounds} rounds of {seconds} s each; \
         `{command}`; {}.",
        machine.cpu,
        machine.cores,
        machine.kernel,
        machine.load_average_before,
        machine.commit,
        servers.join("; ")
    )
}

/// Renders one metric, with a row per workload and columns for each server and each ratio of kvd to another server.
fn figure_table(compared: &Compared, figure: &str) -> String {
    let here: Vec<&Metric> = compared.figures.iter().filter(|each| each.figure == figure).collect();
    let sides = distinct(here.iter().copied(), |figure| &figure.side);
    let (ours, others): (Vec<&str>, Vec<&str>) = sides.iter().partition(|side| side.starts_with("kvd"));
    // Client CPU time says nothing about the servers, so it gets no ratio columns.
    let ours = if figure == CLIENT_CPU { Vec::new() } else { ours };
    let pairs: Vec<(&str, &str)> = ours.iter().flat_map(|our| others.iter().map(|other| (*our, *other))).collect();
    let mut head = vec![figure.to_owned()];
    head.extend(sides.iter().map(|side| (*side).to_owned()));
    head.extend(pairs.iter().map(|(our, other)| format!("{our} / {other}")));
    let row = |what: &str| {
        let of = |side: &str| values(compared, what, figure, side);
        let mut row = vec![what.to_owned()];
        row.extend(sides.iter().map(|side| cell(of(side))));
        row.extend(pairs.iter().map(|(our, other)| cell(&ratios(of(our), of(other)))));
        row
    };
    table(&head, distinct(here.iter().copied(), |figure| &figure.what).into_iter().map(row).collect())
        .unwrap_or_default()
}

/// Returns one value per round, or an empty slice if the server was not measured.
pub(super) fn values<'r>(compared: &'r Compared, what: &str, figure: &str, side: &str) -> &'r [f64] {
    let is_it = |each: &&Metric| each.what == what && each.figure == figure && each.side == side;
    compared.figures.iter().find(is_it).map_or(&[], |figure| &figure.values)
}

/// Returns the distinct names in order of first appearance.
fn distinct<'r>(figures: impl IntoIterator<Item = &'r Metric>, of: impl Fn(&'r Metric) -> &'r String) -> Vec<&'r str> {
    let mut found: Vec<&str> = Vec::new();
    for name in figures.into_iter().map(of) {
        if !found.contains(&name.as_str()) {
            found.push(name);
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::Part;
    use crate::machine::Machine;

    fn compared(figures: &[(&str, &str, &str, &[f64])]) -> Compared {
        let figure = |(what, figure, side, values): &(&str, &str, &str, &[f64])| Metric {
            what: (*what).to_owned(),
            figure: (*figure).to_owned(),
            side: (*side).to_owned(),
            values: values.to_vec(),
        };
        Compared {
            machine: Machine::current().unwrap(),
            command: "kvd-bench compare".to_owned(),
            servers: [("kvd".to_owned(), "kvd 0.1.0".to_owned())].into(),
            rounds: 3,
            seconds: 0.4,
            keys: 1_000,
            figures: figures.iter().map(figure).collect(),
        }
    }

    #[test]
    fn table_has_a_column_per_server_and_ratio() {
        let get = targets::SOME;
        let compared = compared(&[
            (get, CPU, "kvd", &[1.0, 2.0, 4.0]),
            (get, CPU, "redis", &[2.0, 1.0, 8.0]),
            ("SET", CPU, "kvd", &[1.0, 1.0, 1.0]),
        ]);
        // The per-round ratios are 0.5, 2 and 0.5. The ratio of the medians would be 1.
        assert_eq!(
            figure_table(&compared, CPU),
            format!(
                "| {CPU} | kvd | redis | kvd / redis |\n|---|---|---|---|\n| {get} | 2.00 | 2.00 | 0.50 |\n| SET | 1.00 |  |  |\n"
            )
        );
        let found = targets::verdicts(&[(Part::Resp, compared)].into());
        assert_eq!(found.len(), 1, "{found:?}");
        assert_eq!((found[0].measured, found[0].result()), (0.5, "missed"));
    }
}
