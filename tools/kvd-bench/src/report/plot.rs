//! Draws log-log line plots as SVG.

use super::statistics::count;

const LEFT: f64 = 80.0;
const TOP: f64 = 40.0;
const WIDTH: f64 = 480.0;
const HEIGHT: f64 = 280.0;
/// The Okabe-Ito palette, which is safe for colour-blind readers.
const COLOURS: [&str; 6] = ["#0072b2", "#d55e00", "#009e73", "#cc79a7", "#e69f00", "#56b4e9"];

pub(super) struct Line {
    pub(super) name: String,
    /// Index into `COLOURS`.
    pub(super) colour: usize,
    pub(super) is_dashed: bool,
    /// Points with positive coordinates, sorted by x.
    pub(super) points: Vec<(f64, f64)>,
}

/// Renders the plot, or returns `None` if there are no points.
pub(super) fn svg(title: &str, x_name: &str, y_name: &str, lines: &[Line]) -> Option<String> {
    let all = || lines.iter().flat_map(|line| line.points.iter().copied());
    let across = Scale::new(all().map(|(x, _)| x))?;
    let up = Scale::new(all().map(|(_, y)| y))?.widened();
    let x_of = |x: f64| LEFT + WIDTH * across.place(x);
    let y_of = |y: f64| TOP + HEIGHT * (1.0 - up.place(y));
    let (right, bottom) = (LEFT + WIDTH, TOP + HEIGHT);
    let (width, height) = (right + 160.0, bottom + 60.0);
    let mut svg = format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {width} {height}\" font-family=\"sans-serif\" \
         font-size=\"12\">\n<rect width=\"{width}\" height=\"{height}\" fill=\"white\"/>\n"
    );
    let mut text = |x: f64, y: f64, anchor: &str, text: &str| {
        let text = text.replace('&', "&amp;").replace('<', "&lt;");
        svg += &format!("<text x=\"{x:.1}\" y=\"{y:.1}\" text-anchor=\"{anchor}\">{text}</text>\n");
    };
    text(LEFT, TOP - 16.0, "start", &format!("{title}: {y_name}"));
    text(LEFT + WIDTH / 2.0, bottom + 44.0, "middle", x_name);
    let mut xs: Vec<f64> = all().map(|(x, _)| x).collect();
    xs.sort_by(f64::total_cmp);
    xs.dedup();
    for x in xs {
        text(x_of(x), bottom + 20.0, "middle", &label(x));
    }
    for (nth, line) in lines.iter().enumerate() {
        text(right + 34.0, TOP + 16.0 * nth as f64 + 4.0, "start", &line.name);
    }
    for tick in up.ticks() {
        text(LEFT - 8.0, y_of(tick) + 4.0, "end", &label(tick));
    }
    for tick in up.ticks() {
        let y = y_of(tick);
        svg += &format!("<path d=\"M{LEFT} {y:.1}H{right}\" stroke=\"#ddd\"/>\n");
    }
    for (nth, line) in lines.iter().enumerate() {
        let dashes = if line.is_dashed { " stroke-dasharray=\"6 4\"" } else { "" };
        let stroke =
            format!("fill=\"none\" stroke=\"{}\" stroke-width=\"2\"{dashes}", COLOURS[line.colour % COLOURS.len()]);
        let points: Vec<String> = line.points.iter().map(|&(x, y)| format!("{:.1},{:.1}", x_of(x), y_of(y))).collect();
        svg += &format!("<polyline points=\"{}\" {stroke}/>\n", points.join(" "));
        let y = TOP + 16.0 * nth as f64;
        svg += &format!("<path d=\"M{} {y}h18\" {stroke}/>\n", right + 12.0);
    }
    Some(svg + "</svg>\n")
}

fn label(figure: f64) -> String {
    if figure >= 1.0 { count(figure as usize) } else { figure.to_string() }
}

/// The range of a logarithmic axis.
struct Scale {
    least: f64,
    most: f64,
}

impl Scale {
    fn new(figures: impl Iterator<Item = f64>) -> Option<Scale> {
        let (mut least, mut most) = (f64::INFINITY, 0.0_f64);
        for figure in figures.filter(|figure| *figure > 0.0) {
            (least, most) = (least.min(figure), most.max(figure));
        }
        least.is_finite().then_some(Scale { least: least * 0.9, most: most * 1.1 })
    }

    /// Extends the range to the surrounding ticks, so that the axis has at least two.
    fn widened(self) -> Scale {
        let around = Scale { least: self.least / 3.0, most: self.most * 3.0 }.ticks();
        let below = around.iter().copied().filter(|tick| *tick <= self.least * 1.1).fold(0.0, f64::max);
        let above = around.iter().copied().filter(|tick| *tick >= self.most * 0.91).fold(f64::INFINITY, f64::min);
        Scale { least: below, most: above }
    }

    fn place(&self, figure: f64) -> f64 {
        (figure.max(self.least) / self.least).ln() / (self.most / self.least).ln()
    }

    /// Returns ticks at 1, 2 and 5 times each power of ten.
    fn ticks(&self) -> Vec<f64> {
        let powers = (self.least.log10().floor() as i32)..=(self.most.log10().ceil() as i32);
        let all = powers.flat_map(|power| [1.0, 2.0, 5.0].map(|digit| digit * 10_f64.powi(power)));
        all.filter(|tick| (self.least..=self.most).contains(tick)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plot_contains_lines_and_axis_labels() {
        let line = |name: &str, points: &[(f64, f64)]| Line {
            name: name.to_owned(),
            colour: 0,
            is_dashed: false,
            points: points.to_vec(),
        };
        let lines = [line("kvd", &[(1.0, 10.0), (16.0, 1_000.0)]), line("a<b", &[(1.0, 20.0), (16.0, 100.0)])];
        let plot = svg("GET", "depth", "keys/s", &lines).unwrap();
        for part in ["GET: keys/s<", ">depth<", ">16<", ">1 k<", ">50<", ">kvd<", ">a&lt;b<"] {
            assert!(plot.contains(part), "{part}: {plot}");
        }
        assert_eq!(plot.matches("<polyline").count(), 2);
        // Larger values are placed higher, and all values fall inside the plot area.
        let scale = Scale::new([10.0, 1_000.0].into_iter()).unwrap();
        assert!(0.0 < scale.place(10.0) && scale.place(10.0) < scale.place(20.0) && scale.place(1_000.0) < 1.0);
        let widened = Scale::new([120.0, 176.0].into_iter()).unwrap().widened();
        assert_eq!(widened.ticks(), [100.0, 200.0]);
        assert!(svg("GET", "depth", "keys/s", &[line("kvd", &[])]).is_none());
    }
}
