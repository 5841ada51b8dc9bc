//! Draws charts. A federation's main chart has the members by rounds under it, on one x axis.
//!
//! Each part draws into an SVG viewport of any size, with positions in percent. A page lays the
//! parts out with CSS, so that its text is as large on a phone as on a desktop. A standalone SVG
//! puts the same parts at fixed positions.

mod axis;
mod curve;
mod html;
mod standalone;
mod strip;

use std::fmt::Write;

use axis::{Extent, tick_label};
use curve::{Curves, LegendEntry};
pub(crate) use html::{write_chart, write_html};
use strip::{Columns, Density, KINDS, Kind};

use crate::text::{self, SHORT, format_count};
use crate::{Chart, Picture, PictureRow, RoundCell, Severity};

/// The style sheet of the parts.
pub(crate) const STYLE: &str = include_str!("figure.css");

struct Figure<'a> {
    x: Extent,
    /// The quantity on the x axis, as HTML.
    x_label: String,
    curves: Option<Curves<'a>>,
    grid: Option<MemberGrid<'a>>,
}

/// The layout of a [`Picture`].
struct MemberGrid<'a> {
    overview: Columns,
    latest: Option<Columns>,
    density: Density,
    /// The rows that are always visible.
    rows: Vec<&'a PictureRow>,
    /// The rows that did not fit.
    folded: Vec<&'a PictureRow>,
}

impl<'a> Figure<'a> {
    /// Returns `None` if there is nothing to draw.
    fn new(chart: &'a Chart, picture: Option<&'a Picture>) -> Option<Self> {
        let grid = picture.filter(|picture| !picture.rows.is_empty()).map(MemberGrid::new);
        let points = chart.series.iter().flat_map(|series| series.points.iter());
        let xs = points.map(|point| point.x).chain(chart.vertical_lines.iter().map(|line| line.1));
        let (x, x_label) = match &grid {
            Some(MemberGrid { overview, .. }) => {
                let rounds = overview.count as f64 * overview.rounds_each as f64;
                (Extent::linear(0.0, rounds), "round")
            }
            None if chart.is_over_a_setting() => {
                (Extent::around(xs, chart.x.scale), chart.x.label.as_str())
            }
            None => (Extent::from_zero(xs), chart.x.label.as_str()),
        };
        let curves = Curves::new(chart, x);
        let x_label = text::line(x_label, SHORT) + if x.is_log() { ", log scale" } else { "" };
        (curves.is_some() || grid.is_some()).then_some(Self { x, x_label, curves, grid })
    }

    /// Draws the numbers of the x axis.
    fn draw_ticks(&self) -> String {
        // A single round is numbered under the middle of its cell.
        let has_cells = self.grid.as_ref().is_some_and(|grid| grid.overview.rounds_each == 1);
        let offset = if has_cells { 0.5 } else { 0.0 };
        let mut out = String::new();
        // The labels of a logarithmic axis are longer.
        let count = if self.x.is_log() { 4 } else { 6 };
        for (index, tick) in self.x.ticks(count).into_iter().enumerate() {
            let x = 100.0 * self.x.position(tick + offset);
            if has_cells && x == 100.0 {
                continue;
            }
            let anchor = if x > 97.0 && !has_cells { "end" } else { "middle" };
            let class = if index % 2 == 1 { "minor" } else { "major" };
            _ = write!(
                out,
                "<text class=\"{class}\" x=\"{x:.2}%\" y=\"14\" text-anchor=\"{anchor}\">{}</text>",
                tick_label(tick, "")
            );
        }
        out
    }
}

impl<'a> MemberGrid<'a> {
    fn new(picture: &'a Picture) -> Self {
        // The reader's own row and those of cheaters are the last to be folded away.
        let is_ordinary = |row: &PictureRow| {
            row.severity < Severity::Critical && !row.cells.contains(&RoundCell::ProvenFalse)
        };
        let mut order: Vec<_> = picture.rows.iter().enumerate().collect();
        if order.len() > MAX_VISIBLE_ROWS {
            order.sort_by_cached_key(|(_, row)| (!row.is_own, is_ordinary(row)));
        }
        let folded = order.split_off(order.len().min(MAX_VISIBLE_ROWS));
        order.sort_by_key(|(index, _)| *index);
        Self {
            overview: Columns::overview(picture.rounds),
            latest: Columns::latest(picture.rounds),
            density: if order.len() > MAX_ROOMY_ROWS { Density::Dense } else { Density::Roomy },
            rows: order.into_iter().map(|(_, row)| row).collect(),
            folded: folded.into_iter().map(|(_, row)| row).collect(),
        }
    }

    fn legend(&self) -> Vec<LegendEntry> {
        let has_bars = self.overview.rounds_each > 1 || self.density == Density::Dense;
        let entry = |kind: &Kind| {
            let is_striped = has_bars && kind.cell == RoundCell::DownWeighted;
            (kind.key(), kind.meaning.to_owned() + if is_striped { " (striped)" } else { "" })
        };
        let rows = || self.rows.iter().chain(&self.folded);
        let occurs = |kind: &&Kind| rows().any(|row| row.cells.contains(&kind.cell));
        KINDS.iter().filter(occurs).map(entry).collect()
    }

    /// Says how many rounds a column holds, if that is more than one.
    fn note(&self) -> Option<String> {
        let each = format_count(self.overview.rounds_each);
        let note = format!("Each column holds {each} rounds, stacked by their shares.");
        (self.overview.rounds_each > 1).then_some(note)
    }
}

const MAX_ROOMY_ROWS: usize = 10;
const MAX_VISIBLE_ROWS: usize = 64;
