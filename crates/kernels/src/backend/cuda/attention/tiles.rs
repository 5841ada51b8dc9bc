//! Divides the documents of a batch among the blocks of one launch
//! (kernels/attention/attention_tables.cuh).

use std::cmp::Reverse;

use crate::backend::cuda::Cuda;
use crate::backend::cuda::device::DeviceAddress;
use crate::backend::cuda::launch::Call;
use crate::backend::cuda::tables::TableKind;
use crate::ops::OpError;
use crate::ops::attention::{Extents, KEY_TILE, document_rows};

/// The tiles of 128 tokens of all documents.
#[derive(Clone, Copy)]
pub(super) struct Tiles {
    /// Null if the documents are the sequences, whose tiles the kernels find by themselves.
    pub table: DeviceAddress,
    /// The blocks along y and z.
    counts: [usize; 2],
}

impl Tiles {
    /// The tiles without document masking.
    pub fn of_sequences(e: Extents) -> Self {
        let counts = [e.sequences, e.seq_len.div_ceil(KEY_TILE)];
        Self { table: DeviceAddress::default(), counts }
    }

    /// Gives `call` this many blocks for each tile.
    pub fn grid(self, call: Call<'_>, blocks: usize) -> Call<'_> {
        call.grid([blocks, self.counts[0], self.counts[1]])
    }

    /// Adds the arguments `table`, `seq_len`, `heads` and `kv_heads`.
    pub fn arguments(self, call: Call<'_>, e: Extents) -> Call<'_> {
        call.pointer(self.table).extent(e.seq_len).extent(e.heads).extent(e.kv_heads)
    }
}

impl Cuda {
    /// Runs `launches` with the tiles of consecutive documents of these `lengths`.
    pub(super) fn with_document_tiles(
        &self,
        op: &'static str,
        lengths: &[usize],
        launches: impl FnOnce(Tiles) -> Result<(), OpError>,
    ) -> Result<(), OpError> {
        let mut entries = Vec::new();
        let mut line = 0;
        for rows in document_rows(lengths) {
            for other_tiles in 0..rows.len().div_ceil(KEY_TILE) {
                entries.push([rows.start, rows.len(), other_tiles, line].map(|x| x as u32));
            }
            line += rows.len().next_multiple_of(2);
        }
        entries.sort_by_key(|&[_, _, other_tiles, _]| Reverse(other_tiles));
        // Padding gives most batches the same grid, so that their launches replay as one graph.
        let y = lengths.iter().sum::<usize>().div_ceil(KEY_TILE).max(1);
        let z = entries.len().div_ceil(y);
        entries.resize(y * z, [0; 4]);
        self.with_table(op, TableKind::DocumentTiles, entries.into_flattened(), |table| {
            launches(Tiles { table, counts: [y, z] })
        })
    }
}

/// The entries of a head in an array with one for each token. Each document is padded to an even
/// length, and kernels read up to a tile past the last. This has room for any documents, so that
/// scratch memory does not grow during training.
pub(super) fn line_len(e: Extents) -> usize {
    line_len_of_rows(e.rows() as u128) as usize
}

/// [`line_len`] for this many tokens.
pub(super) fn line_len_of_rows(rows: u128) -> u128 {
    2 * rows + KEY_TILE as u128
}
