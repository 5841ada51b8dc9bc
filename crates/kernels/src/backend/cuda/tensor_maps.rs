//! Tensor maps in device memory, for the kernels with Hopper's warpgroups (kernels/*_wgmma.cu).

use std::collections::HashMap;

use super::Cuda;
use super::buffer::Buffer;
use super::device::{DeviceAddress, Matrix};
use crate::ops::OpError;

/// Pairs of tensor maps on the device, by their matrices.
#[derive(Debug, Default)]
pub(super) struct TensorMaps {
    slab: Option<Buffer>,
    places: HashMap<[Matrix; 2], usize>,
}

impl Cuda {
    /// The address of the maps of two matrices on the device. `None` if it cannot run the
    /// warpgroup kernels.
    pub(super) fn tensor_maps(
        &self,
        op: &'static str,
        matrices: &[Matrix; 2],
    ) -> Result<Option<DeviceAddress>, OpError> {
        if self.device.compute_capability() != (9, 0) {
            return Ok(None);
        }
        let failed = |error| self.op_error(op, error);
        let mut maps = self.tensor_maps.lock().unwrap_or_else(|poisoned| poisoned.into_inner());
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
}

/// Size of a pair of maps, in bytes.
const PAIR_BYTES: usize = 2 * 128;
/// Maximum number of stored pairs: more than the matmuls of the largest models.
const MAX_MAPS: usize = 8192;
