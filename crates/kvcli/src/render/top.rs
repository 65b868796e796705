//! Lays out the screen of `kvcli top`: a summary, a chart for each rate and latency, the hot keys and the slow requests.

use anstyle::{AnsiColor, Style};
use kvd_client::{PopularAnswer, Sample, SamplesAnswer, SlowAnswer, SlowEntry};

use super::columns::{Column, align, fit, wrap};
use super::slow::{reported_key, slow_lines};
use super::units::{age, bytes, latency, rate};
use crate::escape::escape;

/// The width of the label, the current value and the peak in front of a chart.
const NUMBERS_WIDTH: usize = 31;
/// The number of samples that determine the peak if no chart is shown.
const PEAK_SAMPLES: usize = 60;
/// The narrowest chart that is shown.
const CHART_WIDTH_MIN: usize = 10;
/// The narrowest terminal on which slow requests show their client.
const CLIENT_WIDTH_MIN: usize = 76;
/// The lines that a list needs for a blank line, its title, its column titles and one row.
const LIST_HEIGHT_MIN: usize = 4;

/// The full block is not used, because it would touch the chart above.
const BARS: [char; 7] = ['▁', '▂', '▃', '▄', '▅', '▆', '▇'];

const UNHEALTHY: &str = "The store is not healthy. Run `kvcli status` for the reasons.";

const BOLD: Style = Style::new().bold();
const DIM: Style = Style::new().dimmed();
const RED: Style = AnsiColor::Red.on_default();

/// One server's reports about its recent activity.
#[derive(Clone, Debug)]
pub(crate) struct Activity {
    pub(crate) version: String,
    pub(crate) uptime_s: u64,
    pub(crate) memory_bytes_max: Option<u64>,
    pub(crate) is_healthy: bool,
    pub(crate) history: SamplesAnswer,
    pub(crate) hot_keys: PopularAnswer,
    pub(crate) slow: SlowAnswer,
}

/// The content of one screen.
#[derive(Debug)]
pub(crate) struct Frame<'f> {
    pub(crate) url: &'f str,
    /// The latest report, or `None` if the server has not responded yet.
    pub(crate) activity: Option<&'f Activity>,
    /// The reason why the latest request failed.
    pub(crate) error: Option<&'f str>,
    pub(crate) colour: bool,
}

/// A line that consists of an unstyled beginning and a styled rest.
struct Line(String, Style, String);

fn styled(style: Style, text: impl Into<String>) -> Line {
    Line(String::new(), style, text.into())
}

fn plain(text: impl Into<String>) -> Line {
    styled(Style::new(), text)
}

/// One row of the charts.
struct Series {
    label: &'static str,
    colour: AnsiColor,
    /// Whether the row is kept on a terminal that is too short for all rows.
    is_essential: bool,
    /// Returns the value of a sample that covers the given number of seconds.
    value: fn(&Sample, f64) -> Option<f64>,
    format: fn(f64) -> String,
}

const fn series(
    label: &'static str,
    colour: AnsiColor,
    is_essential: bool,
    value: fn(&Sample, f64) -> Option<f64>,
    format: fn(f64) -> String,
) -> Series {
    Series { label, colour, is_essential, value, format }
}

const SERIES: [Series; 8] = [
    series("requests/s", AnsiColor::Cyan, true, |sample, seconds| Some(sample.requests as f64 / seconds), rate),
    series("gets/s", AnsiColor::Green, false, |sample, seconds| Some(sample.gets as f64 / seconds), rate),
    series("sets/s", AnsiColor::Blue, false, |sample, seconds| Some(sample.sets as f64 / seconds), rate),
    series("deletes/s", AnsiColor::Magenta, false, |sample, seconds| Some(sample.deletes as f64 / seconds), rate),
    series("errors/s", AnsiColor::Red, true, |sample, seconds| Some(sample.errors as f64 / seconds), rate),
    series("hit rate", AnsiColor::Green, false, |sample, _| hit_rate(sample), |share| format!("{share:.1}%")),
    series("latency p50", AnsiColor::Cyan, false, |sample, _| Some(sample.p50_us? as f64), |us| latency(us as u64)),
    series("latency p99", AnsiColor::Yellow, true, |sample, _| Some(sample.p99_us? as f64), |us| latency(us as u64)),
];

fn hit_rate(sample: &Sample) -> Option<f64> {
    let reads = sample.hits as f64 + sample.misses as f64;
    (reads > 0.0).then(|| sample.hits as f64 * 100.0 / reads)
}

impl Frame<'_> {
    /// Returns exactly `height` lines of at most `width` cells. The last line is `footer`.
    pub(crate) fn screen(&self, width: usize, height: usize, footer: &str) -> Vec<String> {
        let body_height = height.saturating_sub(1);
        let mut lines = self.lines(width, Some(body_height));
        lines.resize_with(body_height, || plain(""));
        lines.push(styled(DIM, footer));
        lines.iter().take(height).map(|line| self.paint(line, width)).collect()
    }

    /// Returns the lines of a snapshot, which has no charts and is not cut to any size.
    pub(crate) fn snapshot(&self) -> Vec<String> {
        self.lines(usize::MAX, None).iter().map(|line| self.paint(line, usize::MAX)).collect()
    }

    fn paint(&self, Line(start, style, rest): &Line, width: usize) -> String {
        let text = fit(&format!("{start}{rest}"), width);
        match text.strip_prefix(start) {
            Some(rest) if self.colour && !rest.is_empty() => format!("{start}{style}{rest}{style:#}"),
            _ => text,
        }
    }

    /// Lays out the frame. `height` is `None` for a snapshot.
    fn lines(&self, width: usize, height: Option<usize>) -> Vec<Line> {
        let wrapped = |style, parts: &[String]| {
            wrap(parts.iter().map(String::as_str), "   ", width).into_iter().map(move |line| styled(style, line))
        };
        let mut lines: Vec<Line> = wrapped(BOLD, &self.title()).collect();
        if let Some(error) = self.error {
            let stale = if self.activity.is_some() { " The data below is out of date." } else { "" };
            let message = format!("{}. Retrying every second.{stale}", escape(error.as_bytes()));
            lines.extend(wrap(message.split(' '), " ", width).into_iter().map(|line| styled(RED, line)));
        }

        let Some(activity) = self.activity else {
            lines.extend(self.error.is_none().then(|| plain("connecting")));
            return lines;
        };
        if !activity.is_healthy {
            lines.extend(wrap(UNHEALTHY.split(' '), " ", width).into_iter().map(|line| styled(RED, line)));
        }
        lines.extend(wrapped(Style::new(), &activity.summary()));
        lines.push(plain(""));

        let is_short = height.is_some_and(|height| height < lines.len() + 1 + SERIES.len() + 2 * LIST_HEIGHT_MIN);
        let chart_width = height.map(|_| width.saturating_sub(NUMBERS_WIDTH)).filter(|width| *width >= CHART_WIDTH_MIN);
        lines.extend(activity.charts(chart_width, is_short));

        let mut hot_keys = activity.hot_key_lines();
        let mut slow = activity.slow_lines(width >= CLIENT_WIDTH_MIN);
        if let Some(height) = height {
            // Each list gets half of the remaining lines, and any lines that the other list does not need.
            let free = height.saturating_sub(lines.len());
            shorten(&mut hot_keys, free.div_ceil(2).max(free.saturating_sub(slow.len())).max(LIST_HEIGHT_MIN - 1));
            shorten(&mut slow, free.saturating_sub(hot_keys.len()));
        }
        lines.extend(hot_keys);
        lines.extend(slow);
        lines
    }

    fn title(&self) -> Vec<String> {
        let url = escape(self.url.as_bytes());
        let Some(Activity { version, uptime_s, .. }) = self.activity else { return vec![url] };
        vec![url, format!("kvd {}", escape(version.as_bytes())), format!("up {}", age(*uptime_s))]
    }
}

impl Activity {
    fn summary(&self) -> Vec<String> {
        let Some(sample) = self.history.samples.last() else {
            return vec!["the server has not recorded its first sample yet".to_owned()];
        };
        let mut memory = format!("memory {}", bytes(sample.memory_bytes));
        if let Some(limit) = self.memory_bytes_max {
            memory +=
                &format!(" of {} ({:.0}%)", bytes(limit), sample.memory_bytes as f64 * 100.0 / limit.max(1) as f64);
        }
        vec![format!("keys {}", sample.keys), memory, format!("connections {}", sample.connections)]
    }

    /// Returns the current value, the peak and a bar chart of each series. A chart has one cell for each sample, and is
    /// scaled from 0 to its peak.
    fn charts(&self, chart_width: Option<usize>, is_short: bool) -> Vec<Line> {
        let SamplesAnswer { samples, interval_ms, .. } = &self.history;
        let samples = &samples[samples.len().saturating_sub(chart_width.unwrap_or(PEAK_SAMPLES))..];
        let seconds = (*interval_ms).max(1) as f64 / 1e3;
        let numbers = |label: &str, now: &str, peak: &str| format!("{label:11} {now:>8} {peak:>8}");

        let mut titles = numbers("", "now", "peak");
        if let Some(width) = chart_width {
            let oldest = format!("-{:.0}s", width as f64 * seconds);
            titles += &format!("  {oldest:0$}now", width - "now".len());
        }

        let row = |series: &Series| {
            let values: Vec<Option<f64>> = samples.iter().map(|sample| (series.value)(sample, seconds)).collect();
            let peak = values.iter().flatten().copied().reduce(f64::max);
            let text = |value: Option<f64>| value.map_or("-".to_owned(), series.format);
            let numbers = numbers(series.label, &text(values.last().copied().flatten()), &text(peak));
            let Some(width) = chart_width else { return plain(numbers) };
            let bar = |value: &Option<f64>| match (value, peak) {
                (Some(value), Some(peak)) if *value > 0.0 => BARS[(value / peak * (BARS.len() - 1) as f64) as usize],
                _ => ' ',
            };
            let chart: String = values.iter().map(bar).collect();
            Line(numbers, series.colour.on_default(), format!("  {chart:>width$}"))
        };

        let rows = SERIES.iter().filter(|series| series.is_essential || !is_short).map(row);
        [styled(DIM, titles)].into_iter().chain(rows).collect()
    }

    fn hot_key_lines(&self) -> Vec<Line> {
        let PopularAnswer { keys, window_ms, .. } = &self.hot_keys;
        let shows_database = keys.iter().any(|key| key.db != 0);
        let rows = keys.iter().map(|key| {
            let db = if shows_database { key.db.to_string() } else { String::new() };
            [rate(key.requests_per_second), db, reported_key(&key.key)]
        });
        let table =
            align([Column::Right("requests/s"), Column::Right("db"), Column::Left("key")], &Vec::from_iter(rows));
        list(format!("Hot keys (estimated over {} s)", window_ms.div_ceil(1_000)), table)
    }

    fn slow_lines(&self, shows_client: bool) -> Vec<Line> {
        // Ages are measured on the server's clock, which may differ from the client's clock.
        let now_ms = self.history.samples.last().map_or(0, |sample| sample.time_ms);
        let entry_age = |entry: &SlowEntry| age(now_ms.saturating_sub(entry.time_ms) / 1_000);
        let title = match self.slow.threshold_us {
            Some(threshold) => format!("Slow requests ({} or more)", latency(threshold)),
            None => "Slow requests (the log is off)".to_owned(),
        };
        list(title, slow_lines(&self.slow.entries, Column::Right("age"), entry_age, shows_client))
    }
}

/// Puts a blank line and a title above a table whose first line has the column titles.
fn list(title: String, table: Vec<String>) -> Vec<Line> {
    let mut lines = vec![plain(""), styled(BOLD, title)];
    match &table[..] {
        [titles, rows @ ..] if !rows.is_empty() => {
            lines.push(styled(DIM, titles));
            lines.extend(rows.iter().map(plain));
        }
        _ => lines.push(styled(DIM, "none")),
    }
    lines
}

/// Cuts a [`list`] to `height` lines. If no row would be left, the column titles are removed first, and then the whole list.
fn shorten(list: &mut Vec<Line>, height: usize) {
    if height < LIST_HEIGHT_MIN && list.len() >= LIST_HEIGHT_MIN {
        list.remove(2);
    }
    list.truncate(if height < LIST_HEIGHT_MIN - 1 { 0 } else { height });
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};
    use unicode_width::UnicodeWidthStr as _;

    use super::*;

    fn activity() -> Activity {
        let sample = |second: u64| {
            json!({
                "time_ms": second * 1_000, "requests": second * 1_000, "errors": 0, "gets": 4, "hits": 3, "misses": 1, "sets": 0,
                "deletes": 0, "p50_us": null, "p99_us": 1_500, "keys": 12, "memory_bytes": 2_048, "connections": 3,
            })
        };
        let name = |n: u8| format!("日本\u{1b}[2J{}", "k".repeat(n.into()));
        let key = |n: u8| json!({ "key": name(n), "db": 0, "requests_per_second": 99 - n });
        let entry = json!({
            "id": 1, "time_ms": 1_000, "duration_us": 20_000, "protocol": "resp", "operation": "eval", "db": 2,
            "keys": [{ "key": "a\nb" }], "keys_omitted": 0, "client": "127.0.0.1:5000",
        });

        let keys: Vec<Value> = (0..40).map(key).collect();
        Activity {
            is_healthy: true,
            version: "9.9.9".into(),
            uptime_s: 90,
            memory_bytes_max: None,
            history: from_value(json!({ "interval_ms": 1_000, "samples": Vec::from_iter((0..8).map(sample)) }))
                .unwrap(),
            hot_keys: from_value(json!({ "window_ms": 10_000, "keys": keys })).unwrap(),
            slow: from_value(json!({ "threshold_us": 10_000, "entries": [entry] })).unwrap(),
        }
    }

    #[test]
    fn screen_shows_charts_and_both_lists() {
        let activity = activity();
        let frame = Frame { url: "http://a:1", activity: Some(&activity), error: None, colour: false };
        let screen = frame.screen(44, 23, "q quit");

        let expected = [
            "http://a:1   kvd 9.9.9   up 1m",
            "keys 12   memory 2.0 KiB   connections 3",
            "",
            "                 now     peak  -13s      now",
            "requests/s        7k       7k        ▁▂▃▄▅▆▇",
            "gets/s             4        4       ▇▇▇▇▇▇▇▇",
            "sets/s             0        0",
            "deletes/s          0        0",
            "errors/s           0        0",
            "hit rate       75.0%    75.0%       ▇▇▇▇▇▇▇▇",
            "latency p50        -        -",
            "latency p99   1.5 ms   1.5 ms       ▇▇▇▇▇▇▇▇",
            "",
            "Hot keys (estimated over 10 s)",
            "requests/s  key",
            r"        99  日本\x1b[2J",
            r"        98  日本\x1b[2Jk",
            r"        97  日本\x1b[2Jkk",
            "",
            "Slow requests (10 ms or more)",
            "age  duration  operation  db  keys",
            r" 6s     20 ms  eval        2  a\nb",
            "q quit",
        ];
        assert_eq!(screen.iter().map(|line| line.trim_end()).collect::<Vec<_>>(), expected);
    }

    #[test]
    fn small_screen_keeps_a_row_of_each_list() {
        let activity = activity();
        let screen =
            Frame { url: "http://a:1", activity: Some(&activity), error: None, colour: false }.screen(30, 16, "q quit");
        assert_eq!(screen[7], "latency p99   1.5 ms   1.5 ms");
        assert_eq!([&screen[11], &screen[14]], [r"        99  日本\x1b[2J", r" 6s     20 ms  eval        2 …"]);
    }

    #[test]
    fn screen_fits_every_terminal_and_has_no_control_characters() {
        let activity = activity();
        for (activity, error) in [(Some(&activity), None), (Some(&activity), Some("lost\u{1b}[2J")), (None, None)] {
            let frame = Frame { url: "http://a:1", activity, error, colour: false };
            for width in [0, 1, 2, 20, 31, 40, 41, 80, 300] {
                for height in [0, 1, 2, 10, 16, 24, 80] {
                    let screen = frame.screen(width, height, "q quit");
                    assert_eq!(screen.len(), height);
                    assert!(
                        screen.iter().all(|line| line.width() <= width && !line.contains(char::is_control)),
                        "{screen:?}"
                    );
                }
            }
        }
    }

    #[test]
    fn an_unhealthy_store_is_reported() {
        for is_healthy in [true, false] {
            let activity = Activity { is_healthy, ..activity() };
            let frame = Frame { url: "http://a", activity: Some(&activity), error: None, colour: false };
            assert_eq!(frame.snapshot().contains(&UNHEALTHY.to_owned()), !is_healthy);
        }
    }
}
