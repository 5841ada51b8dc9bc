//! A loss curve for a terminal.

use neuroshard_base::units::format_si;
use neuroshard_page::{Points, format_loss};

/// Draws `loss` over tokens, with a numbered line and a legend for each of the `marks`.
pub(super) fn draw(loss: &Points, marks: &[(String, f64)]) -> Vec<String> {
    let end = loss.last().map_or(1.0, |point| point.x);
    let column_at = |x: f64| ((x / end * COLUMNS as f64) as usize).min(COLUMNS - 1);
    let mut sums = [(0.0, 0.0); COLUMNS];
    for point in loss.iter().filter(|point| point.y.is_finite()) {
        let (sum, count) = &mut sums[column_at(point.x)];
        *sum += point.y;
        *count += 1.0;
    }
    // A logarithmic scale, or the first steps would flatten the rest. An empty column is NaN.
    let heights = sums.map(|(sum, count)| f64::ln(sum / count));
    let top = heights.into_iter().fold(f64::MIN, f64::max);
    let per_row = (top - heights.into_iter().fold(f64::MAX, f64::min)) / (ROWS - 1) as f64;

    let mut grid = [[' '; COLUMNS]; ROWS];
    let mut legend = vec![format!("{:8}training loss over {} tokens", "", format_si(end, ""))];
    for ((name, x), label) in marks.iter().zip(('1'..='9').chain('a'..='z')) {
        for row in &mut grid {
            row[column_at(*x)] = '│';
        }
        grid[0][column_at(*x)] = label;
        legend.push(format!("{:8}{label}: {name}", ""));
    }
    for (column, height) in heights.iter().enumerate().filter(|(_, it)| it.is_finite()) {
        grid[((top - height) / per_row).round() as usize][column] = '*';
    }
    let rows = grid.iter().enumerate().map(|(index, row)| {
        let loss = format_loss((top - per_row * index as f64).exp());
        format!("{loss:>6}  {}", String::from_iter(row).trim_end())
    });
    rows.chain(legend).collect()
}

const COLUMNS: usize = 60;
const ROWS: usize = 12;
