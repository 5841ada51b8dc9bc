//! Draws one member's rounds as a row of columns.

use std::fmt::Write;

use super::axis::round_up;
use crate::{PictureRow, RoundCell};

/// Divides consecutive rounds into columns of equal width.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Columns {
    pub first_round: u64,
    pub rounds_each: u64,
    pub count: u64,
}

/// The number of rounds of each kind in a column, in the order of [`KINDS`].
type Counts = [u64; KINDS.len()];

/// How cells are drawn.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Density {
    /// There are few rows, so a round can be a tile with a symbol.
    Roomy,
    /// Rows are as low as a line of small text.
    Dense,
}

impl Columns {
    /// Covers all rounds. The last column fills up as further rounds close.
    pub fn overview(rounds: u64) -> Self {
        let rounds_each = round_up(rounds.div_ceil(MAX_COLUMNS).max(1) as f64) as u64;
        Self { first_round: 0, rounds_each, count: rounds.div_ceil(rounds_each).max(MIN_COLUMNS) }
    }

    /// Covers the latest rounds one by one, if the overview does not.
    pub fn latest(rounds: u64) -> Option<Self> {
        let first_round = rounds.saturating_sub(LATEST_ROUNDS);
        (rounds > MAX_COLUMNS).then_some(Self { first_round, rounds_each: 1, count: LATEST_ROUNDS })
    }

    /// Draws a row into an SVG viewport of any size.
    pub fn draw(&self, row: &PictureRow, density: Density) -> String {
        let counts = self.count_cells(row);
        let mut out = String::new();
        if self.rounds_each == 1 && density == Density::Roomy {
            self.draw_tiles(&mut out, &counts);
        } else {
            self.draw_bars(&mut out, &counts);
        }
        // One false round among thousands would be thinner than a pixel.
        for (column, _) in counts.iter().enumerate().filter(|(_, counts)| counts[FALSE] > 0) {
            out.push_str(&symbol(RoundCell::ProvenFalse, self.percent(column as f64 + 0.5)));
        }
        out
    }

    fn count_cells(&self, row: &PictureRow) -> Vec<Counts> {
        let index = |column: u64| {
            let round = self.first_round.saturating_add(column.saturating_mul(self.rounds_each));
            round.saturating_sub(row.first_round).min(row.cells.len() as u64) as usize
        };
        let cells = |column| &row.cells[index(column)..index(column + 1)];
        (0..self.count).map(cells).map(count_kinds).collect()
    }

    fn draw_tiles(&self, out: &mut String, counts: &[Counts]) {
        for (column, counts) in counts.iter().enumerate() {
            let Some(index) = counts.iter().position(|count| *count > 0) else { continue };
            let kind = &KINDS[index];
            _ = write!(
                out,
                "<rect class=\"tile {}\" x=\"{:.2}%\" width=\"{:.2}%\" height=\"100%\" rx=\"5\">\
                 <title>Round {}: {}</title></rect>",
                kind.class,
                self.percent(column as f64),
                self.percent(1.0),
                self.first_round + column as u64,
                kind.meaning
            );
            if index != FALSE {
                out.push_str(&symbol(kind.cell, self.percent(column as f64 + 0.5)));
            }
        }
    }

    /// Stacks the kinds by their shares. A bar is a thick line, which takes the fewest bytes.
    fn draw_bars(&self, out: &mut String, counts: &[Counts]) {
        let width = 2 * self.count;
        _ = write!(out, "<svg viewBox=\"-1 0 {width} {HEIGHT}\" preserveAspectRatio=\"none\">");
        // Rounding down means that the replayed share, at the bottom, is never overstated.
        let height = |counts: &[u64]| HEIGHT * counts.iter().sum::<u64>() / self.rounds_each;
        for (index, kind) in KINDS.iter().enumerate() {
            let mut path = String::new();
            for (column, counts) in counts.iter().enumerate() {
                let bottom = height(&counts[..index]);
                let top = height(&counts[..=index]);
                if top > bottom {
                    _ = write!(path, "M{} {}v{}", 2 * column, HEIGHT - top, top - bottom);
                }
            }
            if !path.is_empty() {
                _ = write!(out, "<path class=\"bar {}\" d=\"{path}\"/>", kind.class);
            }
        }
        out.push_str("</svg>");
    }

    fn percent(&self, columns: f64) -> f64 {
        100.0 * columns / self.count as f64
    }
}

/// How many of the `cells` are of each kind.
pub(super) fn count_kinds(cells: &[RoundCell]) -> Counts {
    KINDS.map(|kind| cells.iter().filter(|cell| **cell == kind.cell).count() as u64)
}

/// The symbol that tells a kind of cell from the others without color.
fn symbol(cell: RoundCell, x_percent: f64) -> String {
    let shape = match cell {
        RoundCell::Unknown | RoundCell::Used => return String::new(),
        RoundCell::Replayed => "<path class=\"sign tick\" d=\"M-4 0l3 3 5-6\"/>",
        RoundCell::DownWeighted => "<path class=\"sign arrow\" d=\"M0-4v8m-3-3l3 3 3-3\"/>",
        RoundCell::Absent => "<path class=\"sign dash\" d=\"M-2 0h4\"/>",
        RoundCell::ProvenFalse => {
            "<circle class=\"false\" r=\"8\"/><path class=\"cross\" d=\"M-3-3l6 6m0-6l-6 6\"/>"
        }
    };
    format!("<svg x=\"{x_percent:.2}%\" y=\"50%\">{shape}</svg>")
}

/// How a kind of cell is drawn and explained.
pub(super) struct Kind {
    pub cell: RoundCell,
    class: &'static str,
    pub meaning: &'static str,
}

impl Kind {
    /// Its small drawing in the legend.
    pub fn key(&self) -> String {
        let tile = format!("<rect class=\"{}\" width=\"16\" height=\"16\" rx=\"4\"/>", self.class);
        tile + &symbol(self.cell, 50.0)
    }
}

/// The kinds of cells that are drawn, from the bottom of a bar to its top.
pub(super) const KINDS: [Kind; 5] = [
    Kind { cell: RoundCell::Replayed, class: "replayed", meaning: "replayed, identical" },
    Kind { cell: RoundCell::Used, class: "used", meaning: "used, not replayed" },
    Kind { cell: RoundCell::DownWeighted, class: "outlier", meaning: "outlier, down-weighted" },
    Kind { cell: RoundCell::ProvenFalse, class: "false", meaning: "proven false" },
    Kind { cell: RoundCell::Absent, class: "absent", meaning: "no update counted" },
];
/// The index of [`RoundCell::ProvenFalse`] in [`KINDS`].
const FALSE: usize = 3;

const MAX_COLUMNS: u64 = 50;
/// The first rounds would otherwise be as wide as the page.
const MIN_COLUMNS: u64 = 12;
const LATEST_ROUNDS: u64 = 8;
/// The height of a bar in its own coordinates.
const HEIGHT: u64 = 100;

#[cfg(test)]
mod tests {
    use super::*;

    fn row(first_round: u64, cells: Vec<RoundCell>) -> PictureRow {
        PictureRow { first_round, cells, ..PictureRow::default() }
    }

    #[test]
    fn columns_cover_every_round() {
        for rounds in [0, 1, 50, 51, 101, 9999, 10_000, 10_001, 123_456_789, u64::MAX] {
            let Columns { rounds_each, count, .. } = Columns::overview(rounds);
            assert!(count <= MAX_COLUMNS && count.saturating_mul(rounds_each) >= rounds);
            assert_eq!(Columns::latest(rounds).is_some(), rounds_each > 1, "{rounds}");
        }
    }

    #[test]
    fn one_false_round_among_ten_thousand_is_marked() {
        let mut cells = vec![RoundCell::Used; 9000];
        cells[4100] = RoundCell::ProvenFalse;
        let svg = Columns::overview(10_000).draw(&row(1000, cells), Density::Dense);
        // Round 5,100 is in the column of rounds 5,000 to 5,199.
        assert!(svg.ends_with(&symbol(RoundCell::ProvenFalse, 51.0)), "{svg}");
    }

    #[test]
    fn the_replayed_share_is_rounded_down() {
        let mut cells = vec![RoundCell::Used; 400];
        cells[..199].fill(RoundCell::Replayed);
        cells[200] = RoundCell::Replayed;
        let svg = Columns::overview(10_000).draw(&row(0, cells), Density::Dense);
        assert!(svg.contains("\"bar replayed\" d=\"M0 1v99\""), "{svg}");
        assert!(svg.contains("\"bar used\" d=\"M0 0v1M2 0v100\""), "{svg}");
    }

    #[test]
    fn the_latest_rounds_are_drawn_one_by_one() {
        let cells = vec![RoundCell::Used, RoundCell::Unknown, RoundCell::Replayed];
        let svg = Columns::latest(10_000).unwrap().draw(&row(9997, cells), Density::Roomy);
        assert_eq!(svg.matches("<rect").count(), 2);
        assert!(svg.contains("Round 9997: used") && svg.contains("Round 9999: replayed"), "{svg}");
    }
}
