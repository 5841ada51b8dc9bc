//! Small tables in device memory, which let one launch handle many documents or sequences.

use std::sync::{Mutex, PoisonError};

use super::Cuda;
use super::buffer::Buffer;
use super::device::DeviceAddress;
use crate::ops::OpError;

/// The table of each kind that was used last.
///
/// All layers of a pass use the same tables, so each is uploaded once per pass. Its address stays
/// the same when its contents change, so the launches that read it can be replayed as a graph.
#[derive(Debug, Default)]
pub(super) struct Tables([Mutex<Option<UploadedTable>>; 3]);

/// What a table lists.
#[derive(Clone, Copy)]
pub(super) enum TableKind {
    /// The position of each row, for RoPE.
    Positions,
    /// The tiles of the documents in a training batch.
    DocumentTiles,
    /// The new tokens and the KV caches of the sequences that are being decoded.
    Chunks,
}

#[derive(Debug)]
struct UploadedTable {
    words: Vec<u32>,
    buffer: Buffer,
    capacity_bytes: usize,
}

impl Cuda {
    /// Runs `launches` with the address of a copy of `words`. All work runs in one stream, so the
    /// upload waits for the kernels that read the previous contents.
    pub(super) fn with_table<R>(
        &self,
        op: &'static str,
        kind: TableKind,
        words: Vec<u32>,
        launches: impl FnOnce(DeviceAddress) -> Result<R, OpError>,
    ) -> Result<R, OpError> {
        let failed = |error| self.op_error(op, error);
        let bytes = size_of_val(words.as_slice());
        // The table is valid even if the mutex is poisoned.
        let mut kept = self.tables.0[kind as usize].lock().unwrap_or_else(PoisonError::into_inner);
        let mut table = match kept.take() {
            Some(table) if table.capacity_bytes >= bytes => table,
            _ => {
                let capacity_bytes = bytes.next_power_of_two().max(MIN_CAPACITY_BYTES);
                let address = self.device.alloc(capacity_bytes).map_err(failed)?;
                let buffer = Buffer::new(self.device.clone(), address);
                UploadedTable { words: Vec::new(), buffer, capacity_bytes }
            }
        };
        let address = table.buffer.address();
        if table.words != words {
            self.device.write(address, bytemuck::cast_slice(&words)).map_err(failed)?;
            table.words = words;
        }
        *kept = Some(table);
        launches(address)
    }
}

/// Enough for 4,096 tiles, so that a table rarely has to grow.
const MIN_CAPACITY_BYTES: usize = 64 << 10;
