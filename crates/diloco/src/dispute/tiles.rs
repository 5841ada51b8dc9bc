//! The Merkle tree over the tiles of a value, and openings of its windows.
//!
//! Tiles are numbered row by row. A node's left child has the largest power of two of its tiles, so
//! every aligned run of 2ᵏ tiles is a subtree. The program fixes the shape of every tree.

use std::ops::Range;

use super::Error;
use super::value::{Format, Window, bytes, copy_overlap, covering, row_bytes};
use crate::crypto::Hash;
use crate::tensor::Tensor;

impl Format {
    pub(super) fn tiles(&self) -> usize {
        self.rows.div_ceil(self.tile[0]) * self.tiles_per_row()
    }

    pub(super) fn tile_window(&self, tile: usize) -> Window {
        let edge = |index: usize, size, end: usize| index * size..end.min((index + 1) * size);
        let (row, column) = (tile / self.tiles_per_row(), tile % self.tiles_per_row());
        Window::new(edge(row, self.tile[0], self.rows), edge(column, self.tile[1], self.columns))
    }

    fn tiles_per_row(&self) -> usize {
        self.columns.div_ceil(self.tile[1])
    }

    /// Whether any of `tiles` has a part of `window`.
    fn touches(&self, tiles: &Range<usize>, window: &Window) -> bool {
        let (width, rows) = (self.tiles_per_row(), covering(&window.rows, self.tile[0]));
        let columns = covering(&window.columns, self.tile[1]);
        // Of the rows of tiles that both have, only the first can miss for lying further left.
        let first = rows.start.max(tiles.start / width);
        (first..rows.end.min(first + 2)).any(|row| {
            row * width + columns.start < tiles.end && tiles.start < row * width + columns.end
        })
    }
}

/// The hash of the subtree of `tiles`.
pub(super) fn subtree_hash(value: &Tensor, format: &Format, tiles: Range<usize>) -> Hash {
    if tiles.len() == 1 {
        let (mut tile, mut len) = ([0; MAX_TILE_BYTES], 0);
        for row in row_bytes(format.dtype, format.columns, &format.tile_window(tiles.start)) {
            tile[len..len + row.len()].copy_from_slice(&bytes(value)[row.clone()]);
            len += row.len();
        }
        return tile_hash(&tile[..len]);
    }
    let (left, right) = children(&tiles);
    let hash = |tiles| subtree_hash(value, format, tiles);
    let (left, right) = match tiles.len() > PARALLEL_TILES {
        true => rayon::join(|| hash(left), || hash(right)),
        false => (hash(left), hash(right)),
    };
    node_hash(left, right)
}

pub(super) fn root(value: &Tensor, format: &Format) -> Hash {
    subtree_hash(value, format, 0..format.tiles())
}

/// The hash of a node from those of its subtrees at one depth, of which there is at least one.
pub(super) fn combine(subtrees: &[Hash]) -> Hash {
    if let [one] = subtrees {
        return *one;
    }
    let (left, right) = children(&(0..subtrees.len()));
    node_hash(combine(&subtrees[left]), combine(&subtrees[right]))
}

pub(super) fn tile_hash(bytes: &[u8]) -> Hash {
    Hash(blake3::keyed_hash(TILE_KEY, bytes).into())
}

/// Appends an opening of `window`: depth first, the bytes of each tile that it touches, and the
/// hash of each subtree that it does not.
pub(super) fn open(value: &Tensor, format: &Format, window: &Window, out: &mut Vec<u8>) {
    let mut pending = Vec::from_iter(Some(0..format.tiles()));
    while let Some(tiles) = pending.pop() {
        if !format.touches(&tiles, window) {
            out.extend(subtree_hash(value, format, tiles).0);
        } else if tiles.len() == 1 {
            let rows = row_bytes(format.dtype, format.columns, &format.tile_window(tiles.start));
            rows.for_each(|row| out.extend(&bytes(value)[row]));
        } else {
            let (left, right) = children(&tiles);
            pending.extend([right, left]);
        }
    }
}

/// Consumes an opening of `window` in the value with the hash `root`, and returns the window.
pub(super) fn read_opening(
    opening: &mut &[u8],
    format: &Format,
    root: Hash,
    window: &Window,
) -> Result<Tensor, Error> {
    let [rows, columns] = window.shape();
    if rows.saturating_mul(columns) > opening.len() / format.dtype.size_bytes() {
        return Err(Error::TRUNCATED);
    }
    let out = Tensor::zeros(format.dtype, &[rows, columns]);
    let mut reader = OpeningReader { opening, format, window, out };
    match reader.subtree(0..format.tiles())? == root {
        true => Ok(reader.out),
        false => Err(Error::Invalid("an operand does not have the hash that the author signed")),
    }
}

struct OpeningReader<'a, 'b> {
    opening: &'a mut &'b [u8],
    format: &'a Format,
    window: &'a Window,
    out: Tensor,
}

impl OpeningReader<'_, '_> {
    fn subtree(&mut self, tiles: Range<usize>) -> Result<Hash, Error> {
        if !self.format.touches(&tiles, self.window) {
            let (hash, rest) = self.opening.split_first_chunk().ok_or(Error::TRUNCATED)?;
            *self.opening = rest;
            return Ok(Hash(*hash));
        }
        if tiles.len() > 1 {
            let (left, right) = children(&tiles);
            return Ok(node_hash(self.subtree(left)?, self.subtree(right)?));
        }
        let held = self.format.tile_window(tiles.start);
        let size = held.rows.len() * held.columns.len() * self.format.dtype.size_bytes();
        let tile = self.opening.split_off(..size).ok_or(Error::TRUNCATED)?;
        copy_overlap(&mut self.out, self.window, tile, &held);
        Ok(tile_hash(tile))
    }
}

fn children(tiles: &Range<usize>) -> (Range<usize>, Range<usize>) {
    let middle = tiles.start + tiles.len().next_power_of_two() / 2;
    (tiles.start..middle, middle..tiles.end)
}

fn node_hash(left: Hash, right: Hash) -> Hash {
    Hash(blake3::keyed_hash(NODE_KEY, [left.0, right.0].as_flattened()).into())
}

// Keys instead of a `Domain`, whose derivation would double the cost of hashing a node.
const TILE_KEY: &[u8; 32] = b"neuroshard 2026 v2 trace tile   ";
const NODE_KEY: &[u8; 32] = b"neuroshard 2026 v2 trace node   ";
const MAX_TILE_BYTES: usize = 1024;
const PARALLEL_TILES: usize = 256;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::dispute::value::crop;
    use crate::tensor::DType;

    #[test]
    fn every_window_opens_and_no_byte_of_an_opening_is_free() {
        // One tile, ragged edges in both directions, a vector.
        for [rows, columns] in [[3, 5], [35, 50], [1, 70]] {
            let format = Format::matrix(DType::U32, rows, columns);
            let value =
                Tensor::from_slice(&Vec::from_iter(0..format.len() as u32), &[rows, columns]);
            let root = root(&value, &format);
            let ranges = |end: usize| [0..1, 0..end, end / 2..end / 2 + 1, end / 3..end];
            for (rows, columns) in ranges(rows)
                .into_iter()
                .flat_map(|rows| ranges(columns).map(|columns| (rows.clone(), columns)))
            {
                let (window, mut opening) = (Window::new(rows, columns), Vec::new());
                open(&value, &format, &window, &mut opening);
                let read = |opening: &[u8]| read_opening(&mut &*opening, &format, root, &window);
                let expected = crop(&value, &format.whole(), &window);
                assert_eq!(bytes(&read(&opening).unwrap()), bytes(&expected), "{window:?}");
                assert!(read(&opening[1..]).is_err());
                for at in (0..opening.len()).step_by(61) {
                    opening[at] ^= 1;
                    assert!(read(&opening).is_err(), "{window:?}, byte {at}");
                    opening[at] ^= 1;
                }
            }
        }
    }
}
