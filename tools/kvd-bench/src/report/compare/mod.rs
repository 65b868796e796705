//! The report's section on the server beside others: a table for each figure of each part, and what was promised of them. A ratio
//! is taken within a round, and its median is what counts. Knows nothing of how figures were taken.

mod plots;
mod promises;
mod words;

use super::figures::{cell, ratios};
use super::tables::{self, table};
use crate::results::{CompareResults, Compared, Figure};
pub(super) use plots::plots;

pub(super) const CPU: &str = "server CPU per key, us";
const CLIENT_CPU: &str = "client CPU per key, us";

/// `link` gives a file of [`plots()`] its place beside the report.
pub(super) fn section(results: &CompareResults, link: impl Fn(&str) -> String) -> String {
    let mut text = words::SETUP.to_owned();
    let verdicts = tables::verdicts(&promises::verdicts(results)).unwrap_or_default();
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
        "{}, {} cores, Linux {}, load average before: {}; commit {}; {rounds} rounds of {seconds} s a turn; `{command}`; {}.",
        machine.cpu,
        machine.cores,
        machine.kernel,
        machine.load_average_before,
        machine.commit,
        servers.join("; ")
    )
}

/// A row for each kind of work, a column for each side, and for each of kvd's beside each of the others.
fn figure_table(compared: &Compared, figure: &str) -> String {
    let here: Vec<&Figure> = compared.figures.iter().filter(|each| each.figure == figure).collect();
    let sides = distinct(here.iter().copied(), |figure| &figure.side);
    let (ours, others): (Vec<&str>, Vec<&str>) = sides.iter().partition(|side| side.starts_with("kvd"));
    // What the client takes is no comparison.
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

/// In the order of the rounds; nothing for a side that took no part.
pub(super) fn values<'r>(compared: &'r Compared, what: &str, figure: &str, side: &str) -> &'r [f64] {
    let is_it = |each: &&Figure| each.what == what && each.figure == figure && each.side == side;
    compared.figures.iter().find(is_it).map_or(&[], |figure| &figure.values)
}

/// What there is, in the order in which it comes first.
fn distinct<'r>(figures: impl IntoIterator<Item = &'r Figure>, of: impl Fn(&'r Figure) -> &'r String) -> Vec<&'r str> {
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
        let figure = |(what, figure, side, values): &(&str, &str, &str, &[f64])| Figure {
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
    fn a_table_has_every_side_and_kvd_beside_each_other() {
        let get = promises::SOME;
        let compared = compared(&[
            (get, CPU, "kvd", &[1.0, 2.0, 4.0]),
            (get, CPU, "redis", &[2.0, 1.0, 8.0]),
            ("SET", CPU, "kvd", &[1.0, 1.0, 1.0]),
        ]);
        // 0.5, 2 and 0.5; the ratio of the medians would be 1.
        assert_eq!(
            figure_table(&compared, CPU),
            format!(
                "| {CPU} | kvd | redis | kvd / redis |\n|---|---|---|---|\n| {get} | 2.00 | 2.00 | 0.50 |\n| SET | 1.00 |  |  |\n"
            )
        );
        let found = promises::verdicts(&[(Part::Resp, compared)].into());
        assert_eq!(found.len(), 1, "{found:?}");
        assert_eq!((found[0].measured, found[0].result()), (0.5, "missed"));
    }
}
