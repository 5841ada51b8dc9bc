//! Reads tensors in file order, prefetching one batch ahead of the hashing.

use std::fs::File;

use neuroshard_base::files::StoredFile;
use rayon::prelude::*;

use super::Error;
use super::byte_range::ByteRange;
use super::subtree::{HashPiece, Tree};

/// A range whose bytes are in a file.
pub(super) trait FileBacked: ByteRange {
    /// The file, and where its bytes start in it.
    fn location(&self) -> (&StoredFile, u64);
}

/// Some bytes of a tensor, to be read and hashed.
pub(super) struct Block<S> {
    /// Which tensor of the table.
    pub tensor: usize,
    /// Bytes of the whole tensor.
    pub total: u64,
    /// The range's offset in the tensor.
    pub first: u64,
    pub range: S,
}

/// Reads and hashes `slices`, sorted by file and offset, in parallel. `failed` builds the error for
/// a tensor.
pub(super) fn read<S: FileBacked>(
    tree: &Tree,
    slices: Vec<Block<S>>,
    failed: impl Fn(usize, std::io::Error) -> Error + Sync,
) -> Result<Vec<HashPiece>, Error> {
    let mut batches = batches(slices).into_iter().peekable();
    if let Some(first) = batches.peek() {
        prefetch(first);
    }
    let mut pieces = Vec::new();
    while let Some(batch) = batches.next() {
        if let Some(next) = batches.peek() {
            prefetch(next);
        }
        let one = |Block { tensor, total, first, range }: Block<S>| {
            tree.pieces(tensor as u32, total, first, range).map_err(|e| failed(tensor, e))
        };
        let found: Result<Vec<_>, Error> = batch.into_par_iter().map(one).collect();
        pieces.extend(found?.into_iter().flatten());
    }
    Ok(pieces)
}

/// Splits slices at multiples of [`BATCH_BYTES`] within their tensors, which are subtree
/// boundaries, and groups them into batches of about that size.
fn batches<S: FileBacked>(slices: Vec<Block<S>>) -> Vec<Vec<Block<S>>> {
    let mut batches = Vec::new();
    let mut batch = Vec::new();
    let mut batch_bytes = 0;
    for Block { tensor, total, mut first, range } in slices {
        let mut rest = Some(range);
        while let Some(range) = rest.take() {
            let room = BATCH_BYTES - first % BATCH_BYTES;
            let (range, next) = if range.len() > room {
                let (range, next) = range.split_at(room);
                (range, Some(next))
            } else {
                (range, None)
            };
            let len = range.len();
            batch.push(Block { tensor, total, first, range });
            first += len;
            rest = next;
            batch_bytes += len;
            if batch_bytes >= BATCH_BYTES {
                batches.push(std::mem::take(&mut batch));
                batch_bytes = 0;
            }
        }
    }
    batches.push(batch);
    batches
}

/// Requests readahead for a batch, since the kernel does not detect concurrent sequential reads.
fn prefetch<S: FileBacked>(batch: &[Block<S>]) {
    for block in batch {
        let (file, at) = block.range.location();
        if let Some(file) = file.local() {
            read_ahead(&file, at, block.range.len());
        }
    }
}

/// The advice only affects speed, so its failure is ignored.
fn read_ahead(file: &File, at: u64, len: u64) {
    #[cfg(not(target_vendor = "apple"))]
    let _ = rustix::fs::fadvise(file, at, len.try_into().ok(), rustix::fs::Advice::WillNeed);
    #[cfg(target_vendor = "apple")]
    let _ = rustix::fs::fcntl_rdadvise(file, at, len);
}

/// Twice this is being read or hashed at a time.
const BATCH_BYTES: u64 = 16 << 20;

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::super::SLICE_ELEMENTS;
    use super::super::byte_range::FileRange;
    use super::super::digest::hash_bytes;
    use super::super::subtree::Duplicates;
    use super::*;

    #[test]
    fn hashes_are_independent_of_batching() {
        let slice = SLICE_ELEMENTS as u64 * 4;
        // Longer than two batches with a tail, exactly one batch, small.
        let totals = [2 * BATCH_BYTES + 5 * slice + 4, BATCH_BYTES, slice - 4, 3 * slice];
        let len = totals.iter().sum::<u64>();
        let bytes: Vec<u8> = (0..len).map(|i| (i * 31 % 251) as u8).collect();
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(&bytes).unwrap();
        let tree = Tree::new();
        let file = file.into();
        let dtype = super::super::StoredDtype::F32;
        // No split, splits at odd offsets, and one next to a batch boundary.
        for cut in [0, slice, 7 * slice, BATCH_BYTES - slice, BATCH_BYTES + slice] {
            let mut slices = Vec::new();
            let mut at = 0;
            for (tensor, &total) in totals.iter().enumerate() {
                let cut = if cut < total { cut } else { 0 };
                for (first, end) in [(0, cut), (cut, total)].into_iter().filter(|(a, b)| a < b) {
                    let range = FileRange { file: &file, dtype, at: at + first, len: end - first };
                    slices.push(Block { tensor, total, first, range });
                }
                at += total;
            }
            let pieces = read(&tree, slices, |_, e| panic!("{e}")).unwrap();
            let found = tree.merge(pieces, &totals, Duplicates::Refused).unwrap();
            let mut at = 0;
            for (tensor, &len) in totals.iter().enumerate() {
                let value = hash_bytes(&bytes[at as usize..(at + len) as usize]).0;
                let want = HashPiece { tensor: tensor as u32, offset: 0, len, value };
                assert_eq!(found[tensor], want, "cut at {cut}");
                at += len;
            }
            assert_eq!(found.len(), totals.len());
        }
        let range = FileRange { file: &file, dtype, at: len - slice, len: 2 * slice };
        let beyond = vec![Block { tensor: 0, total: 2 * slice, first: 0, range }];
        let failed = |_, e| Error::io("read", "x".as_ref())(e);
        assert!(matches!(read(&tree, beyond, failed), Err(Error::Io { .. })));
    }
}
