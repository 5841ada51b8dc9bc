//! Combines the tensor slices of all ranks into one hash per tensor.

use std::collections::HashMap;
use std::ops::Range;

use neuroshard_base::crypto::Hash;
use neuroshard_collective::{Communicator, merge_outcomes};
use neuroshard_kernels::ops::{Kernels, digest, elementwise};
use neuroshard_kernels::tensor::{DType, HostBuffer, Mem, Shape, View};
use rayon::prelude::*;

use super::byte_range::MemoryRange;
use super::digest::hash_bytes;
use super::subtree::{Duplicates, HashPiece, MergeError, Tree};
use super::{Error, SLICE_ELEMENTS, TensorGroup, TensorSlice, TensorSpec};

/// The stored tensors of a table, by name.
pub(super) struct Index<'a> {
    table: &'a [TensorSpec],
    places: HashMap<(TensorGroup, &'a str), usize>,
}

impl<'a> Index<'a> {
    pub fn new(table: &'a [TensorSpec]) -> Self {
        let place = |(i, row): (usize, &'a TensorSpec)| ((row.group, row.name.as_str()), i);
        let stored = table.iter().enumerate().filter(|(_, row)| row.zeros.is_none());
        Self { table, places: stored.map(place).collect() }
    }

    /// The index of the tensor with this group, name and shape, if there is one.
    pub fn find(&self, group: TensorGroup, name: &str, shape: &Shape) -> Option<usize> {
        let &i = self.places.get(&(group, name))?;
        (self.table[i].shape == *shape).then_some(i)
    }
}

/// Rejects a slice that is not a run of whole blocks within its tensor. Counts are in elements.
pub(super) fn check(name: &str, total: usize, first: usize, len: usize) -> Result<(), Error> {
    let end = first.checked_add(len).filter(|&end| end <= total);
    let whole = |at: usize| at == total || at.is_multiple_of(SLICE_ELEMENTS);
    match end {
        Some(end) if whole(first) && whole(end) => Ok(()),
        _ => Err(Error::InvalidSlices {
            name: name.into(),
            why: "a slice is not made of whole blocks",
        }),
    }
}

/// The view of a slice of f32, wherever it lives, checked.
pub(super) fn view_of<'a>(source: &TensorSlice<'a>) -> Result<View<'a>, Error> {
    if source.view.dtype() != DType::F32 {
        return Err(Error::NotHostF32 { name: source.name.clone() });
    }
    check(&source.name, source.shape.len(), source.first, source.view.shape().len())?;
    Ok(source.view)
}

/// The bytes of a slice of f32 on the host.
pub(super) fn bytes_of<'a>(source: &TensorSlice<'a>) -> Result<&'a [u8], Error> {
    let bytes = view_of(source)?.host_bytes();
    bytes.ok_or_else(|| Error::NotHostF32 { name: source.name.clone() })
}

/// Calls `each` in parallel for every non-empty slice, with its table index, its offset in its
/// tensor, and its bytes.
pub(super) fn pieces_of(
    table: &[TensorSpec],
    slices: &[TensorSlice<'_>],
    each: impl Fn(usize, u64, &[u8]) -> Result<Vec<HashPiece>, Error> + Sync,
) -> Result<Vec<HashPiece>, Error> {
    let index = Index::new(table);
    let one = |slice: &TensorSlice<'_>| {
        let bytes = bytes_of(slice)?;
        let unknown = || Error::InvalidSlices { name: slice.name.clone(), why: "not in the table" };
        let i = index.find(slice.group, &slice.name, &slice.shape).ok_or_else(unknown)?;
        if bytes.is_empty() { Ok(Vec::new()) } else { each(i, slice.first as u64 * 4, bytes) }
    };
    let pieces: Result<Vec<_>, Error> = slices.par_iter().map(one).collect();
    Ok(pieces?.concat())
}

/// Hashes slices into pieces. Device slices are hashed on the device, except for unaligned ends.
pub(super) fn hash_slices(
    kernels: &dyn Kernels,
    tree: &Tree,
    table: &[TensorSpec],
    slices: &[TensorSlice<'_>],
) -> Result<Vec<HashPiece>, Error> {
    let hash = |slices: &[TensorSlice<'_>]| {
        pieces_of(table, slices, |i, first, bytes| {
            let total = table[i].shape.len() as u64 * 4;
            tree.pieces(i as u32, total, first, MemoryRange(bytes))
                .map_err(|_| Error::NotHostF32 { name: table[i].name.clone() })
        })
    };
    let (here, there): (Vec<_>, Vec<_>) =
        slices.iter().cloned().partition(|slice| slice.view.host_bytes().is_some());
    let mut pieces = hash(&here)?;
    let index = Index::new(table);
    let mut room = HostBuffer::zeroed(0);
    for slice in there {
        let len = view_of(&slice)?.shape().len();
        let inside = subtrees_inside(slice.first, len, slice.shape.len());
        let view = view_of(&slice)?.reshape(&[len]);
        let part = |range: Range<usize>| TensorSlice {
            first: slice.first + range.start,
            view: view.rows(range),
            ..slice.clone()
        };
        for end in [0..inside.start, inside.end..len] {
            let end = part(end);
            let bytes = elementwise::copy_to_host(kernels, end.view, &mut room)?;
            let view = View::new(Mem::Host(bytes), end.view.dtype(), end.view.shape());
            pieces.extend(hash(&[TensorSlice { view, ..end }])?);
        }
        if inside.is_empty() {
            continue;
        }
        let unknown = || Error::InvalidSlices { name: slice.name.clone(), why: "not in the table" };
        let tensor = index.find(slice.group, &slice.name, &slice.shape).ok_or_else(unknown)? as u32;
        let mut values = vec![[0; 32]; inside.len() / SUBTREE];
        let middle = part(inside);
        let offset = middle.first as u64 * 4;
        let len = digest::SUBTREE_BYTES as u64;
        let inp = middle.view;
        let args = digest::Subtrees { values: &mut values, inp, key: tree.0.key(), offset };
        digest::subtrees(kernels, args)?;
        let offsets = (offset..).step_by(digest::SUBTREE_BYTES);
        let piece = |(value, offset)| HashPiece { tensor, offset, len, value };
        pieces.extend(values.iter().copied().zip(offsets).map(piece));
    }
    merge(tree, table, pieces, Duplicates::Refused)
}

/// The part of a slice (`len` elements from `first`) that consists of whole subtrees of a tensor of
/// `total` elements. Empty if the tensor is a single subtree.
fn subtrees_inside(first: usize, len: usize, total: usize) -> Range<usize> {
    let start = first.next_multiple_of(SUBTREE) - first;
    let end = ((first + len) / SUBTREE * SUBTREE).saturating_sub(first);
    if total <= SUBTREE || start >= end { 0..0 } else { start..end }
}

/// Elements in a subtree.
const SUBTREE: usize = digest::SUBTREE_BYTES / 4;

/// Merges pieces as far as possible.
pub(super) fn merge(
    tree: &Tree,
    table: &[TensorSpec],
    pieces: Vec<HashPiece>,
    copies: Duplicates,
) -> Result<Vec<HashPiece>, Error> {
    let totals: Vec<u64> = table.iter().map(|row| row.shape.len() as u64 * 4).collect();
    tree.merge(pieces, &totals, copies).map_err(|error| match error {
        MergeError::Overlap(i) => Error::InvalidSlices {
            name: table.get(i as usize).map_or("?", |row| &row.name).into(),
            why: "two ranks have the same elements",
        },
        MergeError::Differ(i) => Error::Corrupt {
            path: table[i as usize].group.file().into(),
            what: format!(
                "tensor {}, of which two ranks read different bytes,",
                table[i as usize].name
            ),
        },
    })
}

/// Merges the pieces of all ranks into a hash per tensor; `None` if no rank has any. Collective.
pub(super) fn hashes(
    tree: &Tree,
    table: &[TensorSpec],
    mine: Result<Vec<HashPiece>, Error>,
    copies: Duplicates,
    comm: &dyn Communicator,
) -> Result<Vec<Option<Hash>>, Error> {
    let merge = |pieces| merge(tree, table, pieces, copies);
    let merged = merge_outcomes(comm, mine.and_then(merge), |a, b| merge([a, b].concat()))?;
    let nothing = |row: &TensorSpec| row.shape.is_empty().then(|| hash_bytes(&[]));
    let mut hashes: Vec<Option<Hash>> = table.iter().map(nothing).collect();
    for piece in merged {
        let row = &table[piece.tensor as usize];
        if piece.len != row.shape.len() as u64 * 4 {
            let why = "the ranks hold only a part of it";
            return Err(Error::InvalidSlices { name: row.name.clone(), why });
        }
        hashes[piece.tensor as usize] = Some(Hash(piece.value));
    }
    Ok(hashes)
}

/// The hashes of all tensors, if none is missing.
pub(super) fn all(table: &[TensorSpec], hashes: Vec<Option<Hash>>) -> Result<Vec<Hash>, Error> {
    let one = |(row, hash): (&TensorSpec, Option<Hash>)| {
        let missing = || Error::InvalidSlices { name: row.name.clone(), why: "no rank has it" };
        hash.or(row.zeros).ok_or_else(missing)
    };
    table.iter().zip(hashes).map(one).collect()
}
