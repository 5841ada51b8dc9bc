//! Uses the kernels with Hopper's warpgroups (kernels/*_wgmma.cu), after a test on this device.
//!
//! Before its first use, each such kernel is compared with the mma.sync version on inputs of many
//! magnitudes. If any bit differs, mma.sync stays in use and a warning is logged.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::{Mutex, OnceLock};

use super::Cuda;
use super::buffer::Buffer;
use super::device::{DeviceAddress, Matrix};
use super::matmul::{Gemm, Layout};
use crate::ops::OpError;
use crate::ops::matmul::AccumulatorInit;

/// The test results and tensor maps of a device.
#[derive(Debug, Default)]
pub(super) struct Hopper {
    maps: Mutex<Maps>,
    /// For each kernel, whether it passed its test.
    probe_passed: [OnceLock<bool>; KERNELS],
}

/// Pairs of tensor maps on the device, by their matrices.
#[derive(Debug, Default)]
struct Maps {
    slab: Option<Buffer>,
    places: HashMap<[Matrix; 2], usize>,
}

impl Cuda {
    /// Tensor maps for `gemm`, if the warpgroup kernel should be used.
    pub(super) fn wgmma_maps(
        &self,
        op: &'static str,
        layout: Layout,
        gemm: &Gemm,
    ) -> Result<Option<DeviceAddress>, OpError> {
        if self.passes_probe(op, layout as usize, || self.probe(op, layout))? {
            self.tensor_maps(op, &gemm.operands())
        } else {
            Ok(None)
        }
    }

    /// Whether kernel `nth` is bitwise identical to the mma.sync version on this device. `probe`
    /// compares them, and returns `None` if the device has no tensor maps. Its result is cached
    /// unless it fails.
    pub(super) fn passes_probe(
        &self,
        op: &'static str,
        nth: usize,
        probe: impl FnOnce() -> Result<Option<bool>, OpError>,
    ) -> Result<bool, OpError> {
        if self.device.compute_capability() != (9, 0) {
            return Ok(false);
        }
        let probe_passed = &self.hopper.probe_passed[nth];
        if let Some(probe_passed) = probe_passed.get() {
            return Ok(*probe_passed);
        }
        let passed = probe()?;
        if passed == Some(false) {
            tracing::warn!(
                "{op}: wgmma on {} differs from mma.sync, and is not used",
                self.device.describe()
            );
        }
        Ok(*probe_passed.get_or_init(|| passed == Some(true)))
    }

    /// The address of the maps of two matrices on the device. `None` if it has no tensor maps.
    pub(super) fn tensor_maps(
        &self,
        op: &'static str,
        matrices: &[Matrix; 2],
    ) -> Result<Option<DeviceAddress>, OpError> {
        let failed = |error| self.op_error(op, error);
        let mut maps = self.hopper.maps.lock().unwrap_or_else(|poisoned| poisoned.into_inner());
        let slab = match &maps.slab {
            Some(slab) => slab.address(),
            None => {
                let address = self.device.alloc(MAX_MAPS * PAIR_BYTES).map_err(failed)?;
                maps.slab = Some(Buffer::new(self.device.clone(), address));
                address
            }
        };
        if let Some(place) = maps.places.get(matrices) {
            return Ok(Some(slab.plus(place * PAIR_BYTES)));
        }
        let mut pair = Vec::with_capacity(PAIR_BYTES);
        for matrix in matrices {
            match self.device.tensor_map(matrix).map_err(failed)? {
                Some(map) => pair.extend_from_slice(&map),
                None => return Ok(None),
            }
        }
        if maps.places.len() == MAX_MAPS {
            // Running kernels may still read the old maps.
            self.device.synchronize().map_err(failed)?;
            maps.places.clear();
        }
        let place = maps.places.len();
        let address = slab.plus(place * PAIR_BYTES);
        self.device.write(address, &pair).map_err(failed)?;
        maps.places.insert(*matrices, place);
        Ok(Some(address))
    }

    /// Whether both versions are bitwise identical in this layout, with partial tiles in all
    /// dimensions.
    fn probe(&self, op: &'static str, layout: Layout) -> Result<Option<bool>, OpError> {
        let failed = |error| self.op_error(op, error);
        let [m, n, k] = [200, 328, 1096];
        let memory = |bytes| -> Result<Buffer, OpError> {
            Ok(Buffer::new(self.device.clone(), self.device.alloc(bytes).map_err(failed)?))
        };
        let operand = |elements: usize, seed| -> Result<Buffer, OpError> {
            let buffer = memory(elements * 2)?;
            self.device
                .write(buffer.address(), &numbers(elements, 115..139, seed))
                .map_err(failed)?;
            Ok(buffer)
        };
        let (a, b) = (operand(m * k, 1)?, operand(n * k, 2)?);
        let gemm = |out| Gemm {
            out,
            a: a.address(),
            b: b.address(),
            extents: [m, n, k],
            layout,
            start: AccumulatorInit::Zero,
        };
        let Some(maps) = self.tensor_maps(op, &gemm(DeviceAddress::default()).operands())? else {
            return Ok(None);
        };
        let bytes = m * n * if layout == Layout::BackwardWeight { 4 } else { 2 };
        let mut results = [vec![0; bytes], vec![1; bytes]];
        for (warp_groups, result) in results.iter_mut().enumerate() {
            let out = memory(bytes)?;
            match warp_groups {
                0 => gemm(out.address()).run_mma(self, op, true)?,
                _ => gemm(out.address()).run_wgmma(self, op, maps)?,
            }
            self.device.read(result, out.address()).map_err(failed)?;
        }
        Ok(Some(results[0] == results[1]))
    }
}

/// bf16 numbers of both signs as bytes. Their exponent fields are in `sizes`, and some are zero.
pub(super) fn numbers(count: usize, sizes: Range<u32>, seed: u32) -> Vec<u8> {
    let mut state = seed;
    let mut number = || {
        // A linear congruential generator (Knuth, TAOCP 2, 3.3.4) is good enough here.
        state = state.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
        let bits = (state >> 8) as u16;
        let exponent = sizes.start + (state >> 24) % (sizes.end - sizes.start);
        if bits.is_multiple_of(37) { 0 } else { bits & 0x807f | (exponent << 7) as u16 }
    };
    (0..count).flat_map(|_| number().to_le_bytes()).collect()
}

/// Number of warpgroup kernels: three layouts of matmuls, and attention's forward and backward pass
/// with heads of 64 and of 128.
const KERNELS: usize = 7;
/// Size of a pair of maps, in bytes.
const PAIR_BYTES: usize = 2 * 128;
/// Maximum number of stored pairs: more than the matmuls of the largest models.
const MAX_MAPS: usize = 8192;
