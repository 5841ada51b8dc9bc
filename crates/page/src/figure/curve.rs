//! Draws the curves of a chart, with their grid, their annotations and their legend.

use std::fmt::Write;

use super::axis::{Extent, tick_label};
use crate::learning::format_loss;
use crate::text::{self, SHORT};
use crate::{Chart, Point, Points};

/// The curves of a chart, reduced to the resolution of a screen.
pub(super) struct Curves<'a> {
    chart: &'a Chart,
    x: Extent,
    y: Extent,
    lines: Vec<Points>,
}

/// An entry of a legend: a small drawing, and its meaning as HTML.
pub(super) type LegendEntry = (String, String);

impl<'a> Curves<'a> {
    /// Returns `None` if the chart has no point.
    pub fn new(chart: &'a Chart, x: Extent) -> Option<Self> {
        let series = &chart.series[..chart.series.len().min(MAX_LINES)];
        let max_points = MAX_LINE_POINTS.min(MAX_CHART_POINTS / series.len().max(1));
        let lines: Vec<_> = series.iter().map(|it| it.points.reduced(max_points)).collect();
        let values = lines.iter().flat_map(|line| line.iter()).flat_map(|it| [it.low, it.high]);
        let y = Extent::around(values, chart.y.scale);
        lines.iter().any(|line| !line.is_empty()).then_some(Self { chart, x, y, lines })
    }

    /// A `description` of the y axis as HTML, which also says if the axis is logarithmic.
    pub fn with_scale(&self, description: &str) -> String {
        text::line(description, SHORT) + if self.y.is_log() { ", log scale" } else { "" }
    }

    /// The entries of the legend. `describe` is given the name and the last value of a line.
    pub fn legend(&self, describe: impl Fn(String, String) -> String) -> Vec<LegendEntry> {
        let mut entries = Vec::new();
        for (index, (series, line)) in self.chart.series.iter().zip(&self.lines).enumerate() {
            if !line.is_empty() {
                let key = format!("<path class=\"{}\" d=\"M0 8h16\"/>", line_class(index));
                let last = series.points.iter().rfind(|point| point.y.is_finite());
                let last = last.map(|point| self.value_label(point.y)).unwrap_or_default();
                entries.push((key, describe(text::line(&series.name, SHORT), last)));
            }
        }
        if self.chart.series.len() > MAX_LINES {
            let omitted = self.chart.series.len() - MAX_LINES;
            entries.push((String::new(), format!("{omitted} more not shown")));
        }
        if self.lines.iter().any(|line| line.iter().any(|point| point.has_gap)) {
            entries.push((gap_mark(50.0, 50.0), "no finite value".into()));
        }
        for ((name, _), number) in self.chart.vertical_lines.iter().zip(1..=MAX_EVENTS) {
            let key = format!(
                "<path class=\"event\" d=\"M4 0v16\"/><text x=\"8\" y=\"13\">{}</text>",
                self.event_label(number)
            );
            entries.push((key, text::line(name, SHORT)));
        }
        entries
    }

    /// Draws into an SVG viewport of about this `size`. If the size differs, only the lines
    /// stretch, so text keeps its size.
    pub fn draw(&self, size: [usize; 2]) -> String {
        let mut out = String::new();
        for tick in self.y.ticks(5) {
            let y = self.y_percent(tick);
            _ = write!(
                out,
                "<line class=\"rule\" x2=\"100%\" y1=\"{y:.1}%\" y2=\"{y:.1}%\"/>\
                 <text x=\"-8\" y=\"{y:.1}%\" dy=\"4\" text-anchor=\"end\">{}</text>",
                tick_label(tick, self.chart.y.unit)
            );
        }
        let events = &self.chart.vertical_lines;
        for (index, (_, at)) in events.iter().enumerate().take(MAX_EVENTS) {
            let x = self.x_percent(*at);
            let y = 10 + 13 * events[..index].iter().filter(|(_, other)| other == at).count();
            _ = write!(
                out,
                "<line class=\"event\" x1=\"{x:.1}%\" x2=\"{x:.1}%\" y2=\"100%\"/>\
                 <text x=\"{x:.1}%\" dx=\"4\" y=\"{y}\">{}</text>",
                self.event_label(index + 1)
            );
        }
        // The first line is the most important one, so it is drawn last.
        for (index, line) in self.lines.iter().enumerate().rev() {
            self.draw_line(&mut out, index, line, size);
            self.draw_marks(&mut out, index, line);
        }
        out
    }

    /// Draws the means as a line, over a band from the lowest to the highest values.
    fn draw_line(&self, out: &mut String, index: usize, line: &[Point], size: [usize; 2]) {
        let [width, height] = size;
        let vertex = |x: f64, y: f64| {
            let x = width as f64 * self.x_percent(x) / 100.0;
            format!("{x:.1} {:.1}", height as f64 * self.y_percent(y) / 100.0)
        };
        let mut band = String::new();
        let mut means = String::new();
        for part in line.split(|point| !point.y.is_finite()).filter(|part| !part.is_empty()) {
            let vertices: Vec<_> = part.iter().map(|it| vertex(it.x, it.y)).collect();
            _ = write!(means, "M{}", vertices.join("L"));
            if part.iter().any(|point| point.low < point.high) {
                let lows = part.iter().map(|it| vertex(it.x, it.low));
                let highs = part.iter().rev().map(|it| vertex(it.x, it.high));
                _ = write!(band, "M{}Z", Vec::from_iter(lows.chain(highs)).join("L"));
            }
        }
        _ = write!(out, "<svg viewBox=\"0 0 {width} {height}\" preserveAspectRatio=\"none\">");
        if !band.is_empty() {
            _ = write!(out, "<path class=\"band c{}\" d=\"{band}\"/>", index % COLORS);
        }
        _ = write!(
            out,
            "<path class=\"{}\" d=\"{means}\"><title>{}</title></path></svg>",
            line_class(index),
            text::line(&self.chart.series[index].name, SHORT)
        );
    }

    /// Marks the values that are not finite, and the points that are few or have no neighbor.
    fn draw_marks(&self, out: &mut String, index: usize, line: &[Point]) {
        for part in line.split(|point| !point.y.is_finite()) {
            if part.len() == 1 || line.len() <= MAX_DOTS {
                out.extend(part.iter().map(|point| self.dot(index, point)));
            }
        }
        let mut marked = f64::NEG_INFINITY;
        for x in line.iter().filter(|point| point.has_gap).map(|point| self.x_percent(point.x)) {
            if x - marked >= GAP_MARK_DISTANCE {
                out.push_str(&gap_mark(x, 0.0));
                marked = x;
            }
        }
    }

    /// Labels the ends of the first line where no curve is: the first value above its point, and
    /// the last to the right of all lines.
    pub fn label_ends(&self) -> String {
        let mut out = String::new();
        let Some(index) = self.lines.iter().position(|line| !line.is_empty()) else { return out };
        let line = &self.lines[index];
        let right = self.lines.iter().filter_map(|line| Some(line.last()?.x)).fold(0.0, f64::max);
        // A curve that begins near its end, like a late member's, has no room for both.
        let has_room = line.len() == 1 || self.x_percent(right) - self.x_percent(line[0].x) >= 20.0;
        let labels = [
            (line.first().filter(|_| has_room), line[0].x, "class=\"first\" dx=\"4\" dy=\"-7\""),
            (line[1..].last(), right, "class=\"last\" dx=\"8\" dy=\"5\""),
        ];
        for (point, x, attributes) in labels {
            let Some(point) = point.filter(|point| point.y.is_finite()) else { continue };
            _ = write!(
                out,
                "{}<text {attributes} x=\"{:.2}%\" y=\"{:.1}%\">{}</text>",
                self.dot(index, point),
                self.x_percent(x),
                self.y_percent(point.y),
                self.value_label(point.y)
            );
        }
        out
    }

    /// A number tells the vertical lines apart, if there are several.
    fn event_label(&self, number: usize) -> String {
        if self.chart.vertical_lines.len() > 1 { number.to_string() } else { String::new() }
    }

    fn value_label(&self, value: f64) -> String {
        match self.chart.y.unit {
            "" if value < 1e3 => format_loss(value),
            unit => tick_label(value.round(), unit),
        }
    }

    fn dot(&self, index: usize, point: &Point) -> String {
        format!(
            "<circle class=\"dot c{}\" cx=\"{:.2}%\" cy=\"{:.1}%\" r=\"3\"/>",
            index % COLORS,
            self.x_percent(point.x),
            self.y_percent(point.y)
        )
    }

    fn x_percent(&self, x: f64) -> f64 {
        100.0 * self.x.position(x)
    }

    fn y_percent(&self, y: f64) -> f64 {
        96.0 - 92.0 * self.y.position(y)
    }
}

/// Lines differ in their dashes as well as their colors.
fn line_class(index: usize) -> String {
    format!("curve c{} dash{}", index % COLORS, (index + index / COLORS) % 4)
}

fn gap_mark(x_percent: f64, y_percent: f64) -> String {
    format!(
        "<svg x=\"{x_percent:.1}%\" y=\"{y_percent}%\"><path class=\"gap\" \
         d=\"M-4-4l8 8m0-8l-8 8\"/></svg>"
    )
}

const COLORS: usize = 8;
const MAX_LINES: usize = 32;
const MAX_EVENTS: usize = 16;
const MAX_LINE_POINTS: usize = 400;
/// The lines of a chart share this many points, which bounds the size of a page.
const MAX_CHART_POINTS: usize = 3200;
/// A line with this many points has a dot on each.
const MAX_DOTS: usize = 12;
/// The least distance between two marks for missing values, in percent of the width.
const GAP_MARK_DISTANCE: f64 = 3.5;

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::{Axis, Scale, Series};

    /// Draws one line with these values at x = 0, 1, 2...
    fn draw(values: impl IntoIterator<Item = f64>) -> String {
        let points: Points = values.into_iter().zip(0..).map(|(y, x)| [f64::from(x), y]).collect();
        let x = Extent::from_zero(points.iter().map(|point| point.x));
        let series = vec![Series { name: "a".into(), points }];
        let chart = Chart { y: Axis::new("", Scale::Linear), series, ..Chart::default() };
        Curves::new(&chart, x).unwrap().draw([200, 100])
    }

    #[test]
    fn a_line_passes_through_its_points() {
        let svg = draw([0.0, 1.0]);
        assert!(svg.contains("d=\"M0.0 96.0L200.0 4.0\""), "{svg}");
        assert_eq!(svg.matches("<circle").count(), 2);
        assert_eq!(draw([3.0]).matches("<circle").count(), 1);
    }

    #[test]
    fn gaps_break_a_line_and_are_marked() {
        let svg = draw([0.0, 1.0, f64::NAN, 1.0, f64::INFINITY, 0.0]);
        assert!(svg.contains("d=\"M0.0 96.0L40.0 4.0M120.0 4.0M200.0 96.0\""), "{svg}");
        assert_eq!(svg.matches("class=\"gap\"").count(), 2);
        assert!(!svg.contains("NaN") && !svg.contains("inf"));
    }

    #[test]
    fn one_spike_in_a_million_points_reaches_the_top() {
        let svg = draw((0..1_000_000).map(|step| if step == 654_321 { 9.0 } else { 1.0 }));
        assert!(svg.len() < 20_000, "{}", svg.len());
        assert_eq!(svg.matches(" 4.0L").count(), 1, "{svg}");
    }

    #[test]
    fn a_curve_that_begins_near_its_end_has_one_label() {
        let labels = |first: f64| {
            let points = [[first, 3.0], [100.0, 2.0]].into_iter().collect();
            let chart =
                Chart { series: vec![Series { name: "a".into(), points }], ..Chart::default() };
            let svg = Curves::new(&chart, Extent::linear(0.0, 100.0)).unwrap().label_ends();
            svg.matches("<text").count()
        };
        assert_eq!([labels(0.0), labels(95.0)], [2, 1]);
    }

    #[test]
    fn all_lines_look_different() {
        assert_eq!(BTreeSet::from_iter((0..MAX_LINES).map(line_class)).len(), MAX_LINES);
    }
}
