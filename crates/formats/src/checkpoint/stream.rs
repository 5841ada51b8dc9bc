//! Writes checkpoints whose tensors are never all in host memory.

use std::path::{Path, PathBuf};

use neuroshard_base::crypto::Hash;
use neuroshard_collective::{Communicator, single_rank};
use neuroshard_kernels::ops::{Kernels, elementwise};
use neuroshard_kernels::tensor::{HostBuffer, Mem, View};

use super::layout::CheckpointLayout;
use super::slice::view_of;
use super::write::{SliceSink, write_from};
use super::{
    Contents, Error, SLICE_ELEMENTS, StoredDtype, TensorGroup, TensorSlice, TensorSpec, ZeroHashes,
};

/// Like [`write()`](super::write()), for slices that may be in the memory of `kernels`.
pub fn write_from_device(
    kernels: &dyn Kernels,
    checkpoints: &Path,
    contents: &Contents<'_>,
    comm: &dyn Communicator,
) -> Result<(PathBuf, Hash), Error> {
    let layout = CheckpointLayout::new(&contents.table)?;
    let source = |sink: SliceSink<'_>| stream_slices(kernels, &contents.slices, sink);
    write_from(Box::new(source), checkpoints, contents, None, &layout, comm)
}

/// Passes `slices` to `sink`: those on the host as they are, the others through a small buffer.
pub(super) fn stream_slices(
    kernels: &dyn Kernels,
    slices: &[TensorSlice<'_>],
    sink: SliceSink<'_>,
) -> Result<(), Error> {
    let (on_host, on_device): (Vec<_>, Vec<_>) =
        slices.iter().cloned().partition(|slice| slice.view.host_bytes().is_some());
    sink(&on_host)?;
    let mut buffer = HostBuffer::zeroed(0);
    for slice in on_device {
        let len = slice.view.shape().len();
        let flat = view_of(&slice)?.reshape(&[len]);
        for start in (0..len).step_by(STAGED_ELEMENTS) {
            let part = flat.rows(start..len.min(start + STAGED_ELEMENTS));
            let bytes = elementwise::copy_to_host(kernels, part, &mut buffer)?;
            let view = View::new(Mem::Host(bytes), part.dtype(), part.shape());
            sink(&[TensorSlice { first: slice.first + start, view, ..slice.clone() }])?;
        }
    }
    Ok(())
}

/// Writes the checkpoint of a state whose moments are all zero, as small as is lossless, and
/// returns its state hash. That is the hash that [`write()`](super::write()) gives the same state.
///
/// `contents` has no slices. Instead, `read` fills in the weight of a given name, twice and with
/// the same values, so that only one weight is in memory at a time.
pub fn write_weights<E: From<Error>>(
    checkpoints: &Path,
    mut contents: Contents<'_>,
    read: impl Fn(&str, &mut [f32]) -> Result<(), E>,
) -> Result<Hash, E> {
    let mut zero_hashes = ZeroHashes::default();
    let largest = contents.table.iter().map(|row| row.shape.len()).max();
    let mut buffer = vec![0.0; largest.unwrap_or(0)];
    let mut dtypes = vec![StoredDtype::F32; contents.table.len()];
    for (row, dtype) in contents.table.iter_mut().zip(&mut dtypes) {
        if row.group == TensorGroup::Weights {
            let values = &mut buffer[..row.shape.len()];
            read(&row.name, values)?;
            *dtype = StoredDtype::smallest_for(values);
        } else {
            row.zeros = Some(zero_hashes.get(row.shape.len()));
        }
    }
    let layout = CheckpointLayout::with_dtypes(&contents.table, dtypes)?;
    drop(buffer);
    Ok(write_in_layout(checkpoints, &contents, &layout, |row, values| read(&row.name, values))?.1)
}

/// Like [`write()`](super::write()) on a single rank, for `contents` without slices. `read` fills
/// in one tensor after another, so that only one is in memory at a time.
pub fn write_tensors<E: From<Error>>(
    checkpoints: &Path,
    contents: &Contents<'_>,
    read: impl Fn(&TensorSpec, &mut [f32]) -> Result<(), E>,
) -> Result<(PathBuf, Hash), E> {
    write_in_layout(checkpoints, contents, &CheckpointLayout::new(&contents.table)?, read)
}

fn write_in_layout<E: From<Error>>(
    checkpoints: &Path,
    contents: &Contents<'_>,
    layout: &CheckpointLayout,
    read: impl Fn(&TensorSpec, &mut [f32]) -> Result<(), E>,
) -> Result<(PathBuf, Hash), E> {
    let mut last_read = Ok(());
    let source = |sink: SliceSink<'_>| {
        let mut values = Vec::new();
        for row in contents.table.iter().filter(|row| row.zeros.is_none()) {
            values.resize(row.shape.len(), 0.0);
            last_read = read(row, &mut values);
            if last_read.is_err() {
                // The write fails for lack of this tensor, and cleans up.
                break;
            }
            let view = View::from_slice(&values, &row.shape);
            sink(&[TensorSlice::whole(row.group, row.name.clone(), view)])?;
        }
        Ok(())
    };
    let comm = single_rank();
    let written = write_from(Box::new(source), checkpoints, contents, None, layout, &*comm);
    last_read?;
    Ok(written?)
}

/// 16 MiB.
const STAGED_ELEMENTS: usize = 1024 * SLICE_ELEMENTS;
