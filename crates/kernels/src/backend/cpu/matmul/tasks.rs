//! Splits the output of a GEMM into tasks. This does not affect results.
//!
//! Each task packs its own operands, so threads never synchronize. Fewer, squarer tasks pack less.

use std::ops::Range;

/// The outputs of a matmul, and the tile of its kernel.
#[derive(Clone, Copy, Debug)]
pub(crate) struct GemmExtents {
    /// Rows and columns.
    pub outputs: [usize; 2],
    /// Rows and columns.
    pub tile: [usize; 2],
    /// Whether only the lower triangle is computed.
    pub is_triangle: bool,
}

/// Parts of the rows by parts of the columns.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TaskGrid {
    extents: GemmExtents,
    parts: [usize; 2],
}

impl TaskGrid {
    /// The fastest split for `threads` threads. A task repacks its rows every `max_columns` columns
    /// anyway, so splitting wider ranges is free.
    pub fn new(extents: GemmExtents, max_columns: usize, threads: usize) -> Self {
        let GemmExtents { outputs, tile, is_triangle } = extents;
        let tiles = [0, 1].map(|i| outputs[i].div_ceil(tile[i]));
        let least_columns = outputs[1].div_ceil(max_columns);
        let with_rows = |rows: usize| {
            let waves = (rows * least_columns).div_ceil(threads);
            [rows, (waves * threads / rows).min(tiles[1])]
        };
        let time = |parts: &[usize; 2]| {
            let [rows, columns] = [0, 1].map(|i| tiles[i].div_ceil(parts[i]) * tile[i]);
            let of_task = rows * columns + PACKING_COST * (rows + columns);
            (parts[0] * parts[1]).div_ceil(threads) * of_task
        };
        // The parts of a triangle have the same area only if its columns are divided.
        let most_rows = if is_triangle { threads.div_ceil(tiles[1]) } else { threads };
        let parts = (1..=most_rows.min(tiles[0])).map(with_rows).min_by_key(time);
        Self { extents, parts: parts.unwrap_or([1, 1]) }
    }

    /// Into how many parts the rows and the columns are divided.
    pub fn parts(&self) -> [usize; 2] {
        self.parts
    }

    pub fn tasks(&self) -> usize {
        self.parts[0] * self.parts[1]
    }

    /// The rows and columns of a task; they may be empty. Columns begin at a multiple of the tile.
    pub fn task(&self, task: usize) -> (Range<usize>, Range<usize>) {
        let GemmExtents { outputs: [m, n], tile: [height, width], is_triangle } = self.extents;
        let row = task % self.parts[0];
        let column = task / self.parts[0];
        if !is_triangle {
            return (
                part(0..m, height, row, self.parts[0]),
                part(0..n, width, column, self.parts[1]),
            );
        }
        // The remaining columns form a smaller triangle, whose area is quadratic in its side.
        let begin = |part: usize| {
            let rest = (1.0 - part as f64 / self.parts[1] as f64).sqrt();
            let panels = n.div_ceil(width) as f64;
            n.min((panels * (1.0 - rest)).round() as usize * width)
        };
        (part(begin(column)..m, height, row, self.parts[0]), begin(column)..begin(column + 1))
    }
}

/// Part `i` of `of` nearly equal parts of `all`, in steps of `step`.
pub fn part(all: Range<usize>, step: usize, i: usize, of: usize) -> Range<usize> {
    let steps = all.len().div_ceil(step);
    let begin = |i: usize| all.end.min(all.start + i * steps / of * step);
    begin(i)..begin(i + 1)
}

/// The approximate cost of packing one element, in multiplications.
const PACKING_COST: usize = 16;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_output_has_one_task() {
        for threads in [1, 2, 3, 7, 64] {
            for (outputs, is_triangle) in [
                ([1, 1], false),
                ([13, 700], false),
                ([300, 33], false),
                ([97, 97], true),
                ([700, 700], true),
            ] {
                let grid = TaskGrid::new(
                    GemmExtents { outputs, tile: [12, 32], is_triangle },
                    256,
                    threads,
                );
                let mut tasks = vec![vec![0; outputs[1]]; outputs[0]];
                for (rows, columns) in (0..grid.tasks()).map(|task| grid.task(task)) {
                    for row in rows {
                        for column in columns.clone() {
                            tasks[row][column] += 1;
                        }
                    }
                }
                for (row, tasks) in tasks.iter().enumerate() {
                    for (column, &count) in tasks.iter().enumerate() {
                        let is_mirrored = is_triangle && row < column / 32 * 32;
                        assert!(
                            count == 1 || is_mirrored && count == 0,
                            "{grid:?}: {row}, {column}"
                        );
                    }
                }
            }
        }
    }

    #[test]
    fn many_threads_share_the_work_evenly() {
        for threads in [2, 3, 16, 64] {
            let extents = GemmExtents { outputs: [2048, 768], tile: [12, 32], is_triangle: false };
            let grid = TaskGrid::new(extents, 1024, threads);
            let areas =
                (0..grid.tasks()).map(|task| grid.task(task)).map(|(r, c)| r.len() * c.len());
            let slowest = areas.max().unwrap() * grid.tasks().div_ceil(threads);
            assert!(slowest * threads <= 2048 * 768 * 11 / 10, "{grid:?}");
        }
    }
}
