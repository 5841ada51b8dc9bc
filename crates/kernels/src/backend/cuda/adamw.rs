//! AdamW: one launch for all tensors, which a table lists, or one for each of a few tensors.

use super::Cuda;
use super::device::DeviceAddress;
use super::launch::{Call, STREAM_THREADS};
use crate::ops::adamw::{Kernel, RunningChecksum, Scalars, Tensors};
use crate::ops::{OpError, norm};
use crate::tensor::DType;

/// An entry of the table: `Tensors` of kernels/vectors/adamw.cu.
#[derive(Clone, Copy, bytemuck::Pod, bytemuck::Zeroable)]
#[repr(C)]
struct Entry {
    param: u64,
    m: u64,
    v: u64,
    grad: u64,
    /// Null if there is no bf16 copy.
    copy: u64,
    count: u64,
    decay: f32,
    /// Number of the tensor's first block.
    first: u32,
}

impl Kernel for Cuda {
    fn adamw_update(
        &self,
        tensors: &mut [Tensors<'_>],
        scalars: &Scalars,
        checksum: Option<RunningChecksum<'_>>,
    ) -> Result<(), OpError> {
        const OP: &str = "adamw::update";
        let (table, blocks) = self.adamw_table(tensors)?;
        let (sum, counted) = match checksum {
            Some(RunningChecksum { mut sum, has_weights, has_moments }) => {
                (self.tensor_address_mut(OP, &mut sum, DType::U32)?, [has_weights, has_moments])
            }
            None => Default::default(),
        };
        let kernel =
            |name, blocks| self.kernel(OP, name).grid([blocks, 1, 1]).block([STREAM_THREADS, 1, 1]);
        if table.len() <= MAX_SINGLE_LAUNCHES {
            return table.iter().try_for_each(|entry| {
                let count = entry.count as usize;
                let addresses = [entry.param, entry.m, entry.v, entry.grad, entry.copy];
                let call = kernel("adamw_update_one", norm::block_count(count));
                let call = addresses.map(DeviceAddress).into_iter().fold(call, Call::pointer);
                launch(call.count(count).f32(entry.decay), scalars, sum, counted)
            });
        }
        let bytes: &[u8] = bytemuck::cast_slice(&table);
        self.with_scratch(OP, bytes.len(), |at| {
            self.device.write(at, bytes).map_err(|error| self.op_error(OP, error))?;
            launch(
                kernel("adamw_update", blocks).pointer(at).extent(table.len()),
                scalars,
                sum,
                counted,
            )
        })
    }
}

impl Cuda {
    /// The entries of the tensors that are not empty, and their number of blocks.
    fn adamw_table(&self, tensors: &mut [Tensors<'_>]) -> Result<(Vec<Entry>, usize), OpError> {
        let mut table = Vec::with_capacity(tensors.len());
        let mut blocks = 0;
        for tensor in tensors {
            let count = tensor.param.shape().len();
            if count == 0 {
                continue;
            }
            let copy = match &mut tensor.copy {
                Some(copy) => self.tensor_address_mut("adamw::update copy", copy, DType::Bf16)?,
                None => DeviceAddress::default(),
            };
            table.push(Entry {
                param: self
                    .tensor_address_mut("adamw::update param", &mut tensor.param, DType::F32)?
                    .0,
                m: self.tensor_address_mut("adamw::update m", &mut tensor.m, DType::F32)?.0,
                v: self.tensor_address_mut("adamw::update v", &mut tensor.v, DType::F32)?.0,
                grad: self.tensor_address("adamw::update grad", tensor.grad, DType::F32)?.0,
                copy: copy.0,
                count: count as u64,
                decay: tensor.decay,
                first: blocks as u32,
            });
            blocks += norm::block_count(count);
        }
        Ok((table, blocks))
    }
}

/// Adds the last arguments of either kernel, and launches it.
fn launch(
    call: Call<'_>,
    scalars: &Scalars,
    sum: DeviceAddress,
    [has_weights, has_moments]: [bool; 2],
) -> Result<(), OpError> {
    let call = call.f32(scalars.grad_scale);
    let call = call.f32(scalars.beta1).f32(scalars.one_minus_beta1).f32(scalars.beta2);
    let call = call.f32(scalars.one_minus_beta2).f32(scalars.step_size);
    let call = call.f32(scalars.inv_sqrt_bias2).f32(scalars.eps);
    call.pointer(sum).extent(has_weights.into()).extent(has_moments.into()).launch()
}

/// Up to this many tensors get a launch each, which saves the upload of a table. Muon calls this
/// operation ten times for each matrix, and twice for the four weights of each block.
const MAX_SINGLE_LAUNCHES: usize = 4;
