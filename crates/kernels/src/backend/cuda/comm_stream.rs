//! The communication stream of a device, which overlaps collectives with the compute stream.
//!
//! Its tensors belong to the compute stream. An event signals when they are ready.

use std::fmt;
use std::ops::Range;
use std::sync::Arc;

use super::Cuda;
use super::device::{CudaDevice, CudaError, DeviceAddress};

use crate::ops::OpError;
use crate::tensor::ViewMut;

/// A second stream of the device of a [`Cuda`].
pub struct CommStream {
    /// The compute stream, which owns the tensors.
    compute: Cuda,
    /// The same device, but on the second stream.
    comm: Cuda,
    /// Memory for received data, and its size in bytes.
    recv_buffer: (DeviceAddress, usize),
}

impl CommStream {
    pub fn new(compute: &Cuda) -> Result<Self, CudaError> {
        let comm = Cuda::new(compute.device.new_stream()?);
        Ok(Self { compute: compute.clone(), comm, recv_buffer: (DeviceAddress::default(), 0) })
    }

    pub fn device(&self) -> &Arc<dyn CudaDevice> {
        &self.comm.device
    }

    /// The address of a tensor of the compute stream.
    pub fn tensor_address(&self, mut view: ViewMut<'_>) -> Result<DeviceAddress, OpError> {
        let dtype = view.dtype();
        self.compute.tensor_address_mut("communication between ranks", &mut view, dtype)
    }

    /// Uploads the tables of several launches of sums, and loads their kernel. This may allocate
    /// and wait, so it comes before a collective's first transfer. It invalidates earlier tables.
    pub fn prepare(&self, launches: &[&[InPlaceAdd]]) -> Result<Vec<PreparedSums>, OpError> {
        let mut table = Vec::new();
        let mut prepared = Vec::new();
        for sums in launches {
            let first_part = table.len();
            let mut blocks = 0;
            for &InPlaceAdd { out, inp, count } in sums.iter().filter(|sum| sum.count > 0) {
                let first = blocks as u32;
                table.push(Part { out: out.0, inp: inp.0, count: count as u64, first, unused: 0 });
                blocks += count.div_ceil(PART_BLOCK);
            }
            prepared.push(PreparedSums { parts: first_part..table.len(), blocks });
        }
        if !table.is_empty() {
            let failed = |error| self.comm.op_error(OP, error);
            let bytes: &[u8] = bytemuck::cast_slice(&table);
            let upload = |at| self.comm.device.write(at, bytes).map_err(failed);
            self.comm.with_scratch(OP, bytes.len(), upload)?;
            // Asking for a kernel's limits loads it.
            self.comm.device.max_shared_bytes(KERNEL).map_err(failed)?;
        }
        Ok(prepared)
    }

    /// Launches `sums` on the second stream. It neither allocates nor waits.
    pub fn add(&self, sums: &PreparedSums) -> Result<(), OpError> {
        if sums.parts.is_empty() {
            return Ok(());
        }
        self.comm.with_scratch(OP, sums.parts.end * size_of::<Part>(), |tables| {
            let table = tables.plus(sums.parts.start * size_of::<Part>());
            let call = self.comm.kernel(OP, KERNEL).grid([sums.blocks, 1, 1]);
            call.block([THREADS, 1, 1]).pointer(table).extent(sums.parts.len()).launch()
        })
    }

    /// Returns memory for `bytes` bytes of received data, aligned to 256 bytes. The content from
    /// earlier calls is lost.
    pub fn recv_buffer(&mut self, bytes: usize) -> Result<DeviceAddress, CudaError> {
        let (address, size) = self.recv_buffer;
        if size >= bytes {
            return Ok(address);
        }
        // The device may still read the old buffer.
        self.comm.device.synchronize()?;
        self.comm.device.free(address);
        self.recv_buffer = (DeviceAddress::default(), 0);
        self.recv_buffer = (self.comm.device.alloc(bytes)?, bytes);
        Ok(self.recv_buffer.0)
    }
}

impl Drop for CommStream {
    fn drop(&mut self) {
        self.comm.device.free(self.recv_buffer.0);
    }
}

impl fmt::Debug for CommStream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "CommStream({}, receive buffer of {} bytes)",
            self.compute.device.describe(),
            self.recv_buffer.1
        )
    }
}

/// One launch of sums, whose table is on the device.
#[derive(Debug)]
pub struct PreparedSums {
    /// Its entries in the table.
    parts: Range<usize>,
    blocks: usize,
}

/// A sum of two f32 arrays that overwrites the first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InPlaceAdd {
    /// The accumulator.
    pub out: DeviceAddress,
    /// The other array.
    pub inp: DeviceAddress,
    pub count: usize,
}

/// An entry of the table: `Part` of kernels/vectors/elementwise.cu.
#[derive(Clone, Copy, bytemuck::Pod, bytemuck::Zeroable)]
#[repr(C)]
struct Part {
    out: u64,
    inp: u64,
    count: u64,
    /// Number of the part's first block.
    first: u32,
    unused: u32,
}

/// `BLOCK` of kernels/common/table.cuh.
const PART_BLOCK: usize = 4096;
const THREADS: usize = 256;
const OP: &str = "elementwise::add";
const KERNEL: &str = "elementwise_add_parts_f32";
