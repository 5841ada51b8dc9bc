//! The loss curves of the main figure.

use std::fmt::Write;

use neuroshard_base::plot::{Chart, Series};

use super::axis::{Extent, tick_label};
use crate::learning::format_loss;
use crate::text::{self, SHORT};

/// The curves of a chart, reduced to the resolution of a screen.
pub(super) struct Curves<'a> {
    chart: &'a Chart,
    x: Extent,
    y: Extent,
    /// For each series, points whose x is a position. A y that is not finite is a gap.
    lines: Vec<Vec<[f64; 2]>>,
}

impl<'a> Curves<'a> {
    /// Returns `None` if the chart has no point.
    pub fn new(chart: &'a Chart, x: Extent) -> Option<Self> {
        let series = chart.series.iter().take(MAX_LINES);
        let lines: Vec<_> = series.map(|series| downsample(series, x)).collect();
        let y = Extent::around(lines.iter().flatten().map(|point| point[1]), chart.y.scale);
        lines.iter().any(|line| !line.is_empty()).then_some(Self { chart, x, y, lines })
    }

    /// What the chart shows, as HTML.
    pub fn title(&self) -> String {
        let title = if self.chart.title.is_empty() { "Loss" } else { &self.chart.title };
        text::line(title, SHORT) + if self.y.is_log() { " (log scale)" } else { "" }
    }

    /// The entries of the legend: a small drawing, and its meaning as HTML.
    pub fn legend(&self) -> Vec<(String, String)> {
        let mut entries = Vec::new();
        for (index, (series, line)) in self.chart.series.iter().zip(&self.lines).enumerate() {
            if !line.is_empty() {
                let key = format!("<path class=\"{}\" d=\"M0 8h16\"/>", line_class(index));
                entries.push((key, text::line(&series.name, SHORT)));
            }
        }
        if self.chart.series.len() > MAX_LINES {
            let omitted = self.chart.series.len() - MAX_LINES;
            entries.push((String::new(), format!("{omitted} more not shown")));
        }
        if self.lines.iter().flatten().any(|point| !point[1].is_finite()) {
            entries.push((gap_mark(50.0, 50.0), "not a finite number".into()));
        }
        for ((name, _), number) in self.chart.vertical_lines.iter().zip(1..=MAX_EVENTS) {
            let key = format!("<text x=\"8\" y=\"13\" text-anchor=\"middle\">{number}</text>");
            entries.push((key, text::line(name, SHORT)));
        }
        entries
    }

    /// Draws into an SVG viewport of any size. Only the lines stretch, so text keeps its size.
    pub fn draw(&self) -> String {
        let mut out = String::new();
        for tick in self.y.ticks(5) {
            let y = self.y_percent(tick);
            _ = write!(
                out,
                "<line class=\"rule\" x2=\"100%\" y1=\"{y:.1}%\" y2=\"{y:.1}%\"/>\
                 <text x=\"-8\" y=\"{y:.1}%\" dy=\"4\" text-anchor=\"end\">{}</text>",
                tick_label(tick)
            );
        }
        for ((_, x), number) in self.chart.vertical_lines.iter().zip(1..=MAX_EVENTS) {
            let x = 100.0 * self.x.position(*x);
            _ = write!(
                out,
                "<line class=\"event\" x1=\"{x:.1}%\" x2=\"{x:.1}%\" y2=\"100%\"/>\
                 <text x=\"{x:.1}%\" dx=\"4\" y=\"10\">{number}</text>"
            );
        }
        // The first line is the most important one, so it is drawn last.
        for (index, line) in self.lines.iter().enumerate().rev() {
            self.draw_line(&mut out, index, line);
        }
        self.label_ends(&mut out);
        out
    }

    fn draw_line(&self, out: &mut String, index: usize, line: &[[f64; 2]]) {
        let mut path = String::new();
        for part in line.split(|point| !point[1].is_finite()) {
            if let [only] = part {
                self.draw_dot(out, index, *only);
            }
            for (index, [x, y]) in part.iter().enumerate() {
                let verb = if index == 0 { 'M' } else { 'L' };
                _ = write!(path, "{verb}{:.2} {:.1}", 100.0 * x, self.y_percent(*y));
            }
        }
        _ = write!(
            out,
            "<svg viewBox=\"0 0 100 100\" preserveAspectRatio=\"none\">\
             <path class=\"{}\" d=\"{path}\"/></svg>",
            line_class(index)
        );
        let mut marked = f64::NEG_INFINITY;
        for [x, _] in line.iter().filter(|point| !point[1].is_finite()) {
            if x - marked >= GAP_MARK_DISTANCE {
                out.push_str(&gap_mark(100.0 * x, 0.0));
                marked = *x;
            }
        }
    }

    /// Labels the first and the last value of the first line.
    fn label_ends(&self, out: &mut String) {
        let Some(index) = self.lines.iter().position(|line| !line.is_empty()) else { return };
        let ends = match self.lines[index][..] {
            [first, .., last] => vec![("first", first), ("last", last)],
            [only] => vec![("first", only)],
            [] => Vec::new(),
        };
        for (class, [x, y]) in ends.into_iter().filter(|(_, point)| point[1].is_finite()) {
            self.draw_dot(out, index, [x, y]);
            _ = write!(
                out,
                "<text class=\"{class}\" x=\"{:.2}%\" y=\"{:.1}%\">{}</text>",
                100.0 * x,
                self.y_percent(y),
                format_loss(y)
            );
        }
    }

    fn draw_dot(&self, out: &mut String, index: usize, point: [f64; 2]) {
        _ = write!(
            out,
            "<circle class=\"c{}\" cx=\"{:.2}%\" cy=\"{:.1}%\" r=\"3\"/>",
            index % COLORS,
            100.0 * point[0],
            self.y_percent(point[1])
        );
    }

    fn y_percent(&self, y: f64) -> f64 {
        96.0 - 92.0 * self.y.position(y)
    }
}

/// Averages the points that are close on the x axis. The first and the last stay as they are.
fn downsample(series: &Series, x: Extent) -> Vec<[f64; 2]> {
    let points = series.points.iter().filter(|point| point[0].is_finite());
    let mut points: Vec<[f64; 2]> = points.map(|it| [x.position(it[0]), it[1]]).collect();
    points.sort_by(|a, b| a[0].total_cmp(&b[0]));
    let [first, middle @ .., last] = &points[..] else { return points };
    let slot = |point: &[f64; 2]| (point[0] * RESOLUTION) as usize;
    let mut line = vec![*first];
    for close in middle.chunk_by(|a, b| slot(a) == slot(b)) {
        let finite = close.iter().filter(|point| point[1].is_finite());
        let count = finite.clone().count() as f64;
        let mean = |axis: usize| finite.clone().map(|point| point[axis] / count).sum();
        line.push(if count == 0.0 { close[0] } else { [mean(0), mean(1)] });
    }
    line.push(*last);
    line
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
const MAX_EVENTS: usize = 12;
/// A line has at most about this many points.
const RESOLUTION: f64 = 240.0;
/// The least distance between two marks for missing values, as a fraction of the width.
const GAP_MARK_DISTANCE: f64 = 0.035;
