//! A fake GPU for tests. It uses host memory, and runs the CPU kernels under the names of the CUDA
//! kernels.

use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use half::bf16;

use crate::backend::cpu::{Cpu, SimdLevel};
use crate::backend::cuda::device::{
    CudaDevice, CudaError, DeviceAddress, GraphId, Launch, LibraryCall, Memory, Stream, Work,
};
use crate::ops::digest::{Kernel as _, Subtrees};
use crate::ops::matmul::{AccumulatorInit, BackwardInput, BackwardWeight, Forward, Kernel as _};
use crate::ops::{Precision, TensorCore};
use crate::tensor::{View, ViewMut};

#[derive(Debug)]
pub(super) struct HostGpu {
    cpu: Cpu,
    /// Larger allocations fail.
    most_bytes: usize,
    /// Whether library calls can be captured in a graph.
    captures: bool,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    allocations: HashMap<u64, Vec<u128>>,
    graphs: Vec<Vec<Work>>,
    log: Vec<String>,
}

impl HostGpu {
    pub fn new() -> Self {
        let cpu = Cpu::new(SimdLevel::best(), 1).unwrap();
        Self { cpu, most_bytes: 1 << 30, captures: true, state: Mutex::default() }
    }

    /// Sets the largest possible allocation, and whether library calls can be captured in a graph.
    pub fn with_limits(self, most_bytes: usize, captures: bool) -> Self {
        Self { most_bytes, captures, ..self }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Kernels, graphs and library calls since the last call of this function, in order.
    pub fn log(&self) -> Vec<String> {
        std::mem::take(&mut self.state().log)
    }

    fn note(&self, line: impl Into<String>) {
        self.state().log.push(line.into());
    }

    fn gemm(&self, launch: &Launch<'_>) {
        let word = |i: usize| launch.args[i].word() as usize;
        let [m, n, k] = [word(3), word(4), word(5)];
        let precision = Precision::Tc(TensorCore::Hopper);
        let (a, b) = (slice::<bf16>(word(1), m * k), slice::<bf16>(word(2), n * k));
        let done = if launch.kernel.starts_with("matmul_forward") {
            let out = ViewMut::from_slice(slice_mut::<bf16>(word(0), m * n), &[m, n]);
            let (inp, weight) = (View::from_slice(a, &[m, k]), View::from_slice(b, &[n, k]));
            self.cpu.matmul_forward(Forward { out, inp, weight, precision })
        } else if launch.kernel.starts_with("matmul_backward_input") {
            let dinp = ViewMut::from_slice(slice_mut::<bf16>(word(0), m * n), &[m, n]);
            let (dout, weight) = (View::from_slice(a, &[m, k]), View::from_slice(b, &[k, n]));
            self.cpu.matmul_backward_input(BackwardInput { dinp, dout, weight, precision })
        } else {
            let dweight = ViewMut::from_slice(slice_mut::<f32>(word(0), m * n), &[m, n]);
            let (dout, inp) = (View::from_slice(a, &[k, m]), View::from_slice(b, &[k, n]));
            let start =
                if word(6) == 1 { AccumulatorInit::Existing } else { AccumulatorInit::Zero };
            self.cpu.matmul_backward_weight(BackwardWeight { dweight, dout, inp, precision, start })
        };
        done.unwrap();
    }

    fn digest(&self, launch: &Launch<'_>) {
        let word = |i: usize| launch.args[i].word();
        let mut key = [0; 32];
        for (i, bytes) in key.chunks_mut(8).enumerate() {
            bytes.copy_from_slice(&word(2 + i).to_le_bytes());
        }
        let count = launch.grid[0] as usize;
        let values = slice_mut::<[u8; 32]>(word(0) as usize, count);
        let from = slice::<f32>(word(1) as usize, count << 15);
        let (inp, offset) = (View::from_slice(from, &[from.len()]), word(6) * 1024);
        self.cpu.digest_subtrees(Subtrees { values, inp, key: &key, offset }).unwrap();
    }
}

impl CudaDevice for HostGpu {
    fn describe(&self) -> String {
        "a fake GPU".into()
    }

    fn compute_capability(&self) -> (u32, u32) {
        (9, 0)
    }

    fn memory(&self) -> Result<Memory, CudaError> {
        Ok(Memory { free_bytes: 1 << 30, total_bytes: 1 << 30 })
    }

    fn alloc(&self, bytes: usize) -> Result<DeviceAddress, CudaError> {
        if bytes > self.most_bytes {
            return Err(CudaError::OutOfMemory { bytes, free: 0, total: 0 });
        }
        let mut memory = vec![0u128; bytes.div_ceil(16)];
        let address = memory.as_mut_ptr().expose_provenance() as u64;
        self.state().allocations.insert(address, memory);
        Ok(DeviceAddress(address))
    }

    fn free(&self, address: DeviceAddress) {
        self.state().allocations.remove(&address.0);
    }

    fn write(&self, to: DeviceAddress, from: &[u8]) -> Result<(), CudaError> {
        slice_mut(to.0 as usize, from.len()).copy_from_slice(from);
        Ok(())
    }

    fn read(&self, to: &mut [u8], from: DeviceAddress) -> Result<(), CudaError> {
        to.copy_from_slice(slice(from.0 as usize, to.len()));
        Ok(())
    }

    fn copy(&self, to: DeviceAddress, from: DeviceAddress, bytes: usize) -> Result<(), CudaError> {
        self.write(to, slice(from.0 as usize, bytes))
    }

    fn clear(&self, to: DeviceAddress, bytes: usize) -> Result<(), CudaError> {
        slice_mut::<u8>(to.0 as usize, bytes).fill(0);
        Ok(())
    }

    fn launch(&self, launch: &Launch<'_>) -> Result<(), CudaError> {
        self.note(launch.kernel);
        match launch.kernel {
            "digest_subtrees" => self.digest(launch),
            name if name.starts_with("matmul") && name.contains("_tc") => self.gemm(launch),
            other => return Err(CudaError::NoKernel(other.into())),
        }
        Ok(())
    }

    fn call_library(&self, call: &LibraryCall) -> Result<(), CudaError> {
        self.note("library");
        call.work.enqueue(STREAM, &call.addresses)
    }

    fn synchronize(&self) -> Result<(), CudaError> {
        Ok(())
    }

    fn capture_graph(&self, work: &[Work]) -> Result<Option<GraphId>, CudaError> {
        if !self.captures && work.iter().any(|work| matches!(work, Work::Library(_))) {
            let (call, cause) = ("cublasLtMatmul", "not possible during capture".into());
            return Err(CudaError::Library { call, cause });
        }
        let mut state = self.state();
        state.graphs.push(work.to_vec());
        Ok(Some(GraphId(state.graphs.len() as u64 - 1)))
    }

    fn launch_graph(&self, graph: GraphId) -> Result<(), CudaError> {
        let work = self.state().graphs[graph.0 as usize].clone();
        self.note("graph");
        self.run(&work)
    }

    fn stream(&self) -> Option<Stream> {
        Some(Stream { handle: STREAM, bus_id: "0000:01:00.0".into() })
    }
}

pub(super) const STREAM: u64 = 0x57;

/// `len` values at an address of this device.
fn slice<'a, T: Copy>(address: usize, len: usize) -> &'a [T] {
    slice_mut(address, len)
}

fn slice_mut<'a, T: Copy>(address: usize, len: usize) -> &'a mut [T] {
    if len == 0 {
        return &mut [];
    }
    // SAFETY: `alloc` returned this address, and the caller knows its size. In these tests only one
    // thread uses a device.
    unsafe { std::slice::from_raw_parts_mut(std::ptr::with_exposed_provenance_mut(address), len) }
}
