//! RMSNorm: one warp per row. The weight gradient is summed by columns.

use super::Cuda;
use super::device::DeviceAddress;
use crate::ops::OpError;
use crate::ops::rmsnorm::{Backward, Forward, ForwardResidual, GROUP_PARTIALS, GROUP_ROWS, Kernel};
use crate::tensor::DType;

impl Kernel for Cuda {
    fn rmsnorm_forward(&self, mut args: Forward<'_>) -> Result<(), OpError> {
        const OP: &str = "rmsnorm::forward";
        let rows = args.inp.shape()[0];
        let columns = args.inp.shape()[1];
        let t = DType::Bf16;
        let stream = args.inp.dtype();
        let out = self.tensor_address_mut("rmsnorm::forward out", &mut args.out, t)?;
        let rstd = self.tensor_address_mut("rmsnorm::forward rstd", &mut args.rstd, DType::F32)?;
        let inp = self.tensor_address("rmsnorm::forward inp", args.inp, stream)?;
        let weight = self.tensor_address("rmsnorm::forward weight", args.weight, DType::F32)?;
        let kernel = variant(FORWARD, stream, whole_runs(t, columns, &[out, inp, weight]));
        let call = self
            .kernel(OP, kernel)
            .warps(rows, self.launches.rmsnorm_rows)
            .pointer(out)
            .pointer(rstd);
        let call = call.pointer(inp).pointer(weight);
        call.count(rows).extent(columns).f32(args.eps).launch()
    }

    fn rmsnorm_forward_residual(&self, mut args: ForwardResidual<'_>) -> Result<(), OpError> {
        const OP: &str = "rmsnorm::forward_residual";
        if self.launches.rmsnorm_fused == 0 {
            return args.run_unfused(self);
        }
        let rows = args.inp.shape()[0];
        let columns = args.inp.shape()[1];
        let t = DType::Bf16;
        let stream = args.residual.dtype();
        let out = self.tensor_address_mut("rmsnorm::forward_residual out", &mut args.out, t)?;
        let rstd =
            self.tensor_address_mut("rmsnorm::forward_residual rstd", &mut args.rstd, DType::F32)?;
        let sum =
            self.tensor_address_mut("rmsnorm::forward_residual sum", &mut args.sum, stream)?;
        let residual =
            self.tensor_address("rmsnorm::forward_residual residual", args.residual, stream)?;
        let inp = self.tensor_address("rmsnorm::forward_residual inp", args.inp, t)?;
        let weight =
            self.tensor_address("rmsnorm::forward_residual weight", args.weight, DType::F32)?;
        let aligned = whole_runs(t, columns, &[out, sum, residual, inp, weight]);
        let kernel = variant(FORWARD_RESIDUAL, stream, aligned);
        let call = self
            .kernel(OP, kernel)
            .warps(rows, self.launches.rmsnorm_rows)
            .pointer(out)
            .pointer(rstd);
        let call = call.pointer(sum).pointer(residual).pointer(inp).pointer(weight);
        call.count(rows).extent(columns).f32(args.eps).launch()
    }

    fn rmsnorm_backward(&self, args: Backward<'_>) -> Result<(), OpError> {
        self.backward_of_groups(args, 1)
    }

    fn rmsnorm_backward_in_parts(
        &self,
        mut args: Backward<'_>,
        parts: usize,
    ) -> Result<(), OpError> {
        // One sequence has too few groups to fill a GPU.
        if args.inp.shape()[0].is_multiple_of(parts * GROUP_ROWS) {
            return self.backward_of_groups(args, parts);
        }
        (0..parts).try_for_each(|index| self.rmsnorm_backward(args.part(index, parts)))
    }
}

impl Cuda {
    /// The backward pass of `parts` ranges of rows, none of which begins within a group.
    fn backward_of_groups(&self, mut args: Backward<'_>, parts: usize) -> Result<(), OpError> {
        const OP: &str = "rmsnorm::backward";
        let rows = args.inp.shape()[0];
        let columns = args.inp.shape()[1];
        let t = DType::Bf16;
        let stream = args.inp.dtype();
        let dinp = self.tensor_address_mut("rmsnorm::backward dinp", &mut args.dinp, stream)?;
        let dweight =
            self.tensor_address_mut("rmsnorm::backward dweight", &mut args.dweight, DType::F32)?;
        let dout = self.tensor_address("rmsnorm::backward dout", args.dout, t)?;
        let inp = self.tensor_address("rmsnorm::backward inp", args.inp, stream)?;
        let weight = self.tensor_address("rmsnorm::backward weight", args.weight, DType::F32)?;
        let rstd = self.tensor_address("rmsnorm::backward rstd", args.rstd, DType::F32)?;
        let aligned = whole_runs(t, columns, &[dinp, dout, inp, weight]);
        let groups = rows.div_ceil(GROUP_ROWS);
        if groups == 0 {
            return Ok(());
        }
        self.with_scratch(OP, groups * columns * size_of::<f32>(), |sums| {
            // Two unfinished sums for each column, in whole runs.
            let shared = 2 * columns.next_multiple_of(8) * size_of::<f32>();
            let kernel = variant(BACKWARD_GROUPS, stream, aligned);
            if shared <= SHARED_AT_MOST && self.fits_shared_memory(kernel, shared) {
                let call = self.kernel(OP, kernel).grid([groups, 1, 1]);
                let call = call.block([32 * GROUP_PARTIALS, 1, 1]).shared(shared).pointer(dinp);
                let call = call.pointer(sums).pointer(dout).pointer(inp).pointer(weight);
                call.pointer(rstd).count(rows).extent(columns).launch()?;
            } else {
                let call = self.kernel(OP, variant(BACKWARD_INPUT, stream, aligned));
                let call = call.warps(rows, self.launches.rmsnorm_rows).pointer(dinp).pointer(dout);
                let call = call.pointer(inp).pointer(weight).pointer(rstd);
                call.count(rows).extent(columns).launch()?;
                let call = match stream {
                    DType::Bf16 => self.kernel(OP, "rmsnorm_backward_weight_groups_bf16"),
                    _ => self.kernel(OP, "rmsnorm_backward_weight_groups_f32_bf16"),
                };
                let grid = [columns.div_ceil(COLUMNS), groups.min(65_535), 1];
                let call = call.grid(grid).block([COLUMNS, 1, 1]).pointer(sums).pointer(dout);
                call.pointer(inp).pointer(rstd).count(rows).extent(columns).launch()?;
            }
            let call = self.kernel(OP, "rmsnorm_backward_weight_bf16").threads(columns, COLUMNS);
            let call = call.pointer(dweight).pointer(sums);
            call.count(groups / parts).extent(columns).extent(parts).launch()
        })
    }
}

/// The names of a kernel for a bf16 stream and for an f32 stream. Each is a pair: for whole runs,
/// and for any rows.
type Variants = &'static [[&'static str; 2]; 2];

fn variant(names: Variants, stream: DType, aligned: bool) -> &'static str {
    let [whole, any] = if stream == DType::Bf16 { names[0] } else { names[1] };
    if aligned { whole } else { any }
}

/// Whether rows of `columns` elements at these addresses consist of whole runs of 16 bytes.
pub(super) fn whole_runs(dtype: DType, columns: usize, at: &[DeviceAddress]) -> bool {
    (columns * dtype.size_bytes()).is_multiple_of(16) && at.iter().all(|a| a.0.is_multiple_of(16))
}

/// Threads in a block that has one thread per column.
const COLUMNS: usize = 128;
/// With more shared memory, too few blocks fit on a multiprocessor. Ampere has 163 KiB for all.
const SHARED_AT_MOST: usize = 100 << 10;
const FORWARD: Variants = &[
    ["rmsnorm_forward_bf16", "rmsnorm_forward_bf16_any"],
    ["rmsnorm_forward_f32_bf16", "rmsnorm_forward_f32_bf16_any"],
];
const FORWARD_RESIDUAL: Variants = &[
    ["rmsnorm_forward_residual_bf16", "rmsnorm_forward_residual_bf16_any"],
    ["rmsnorm_forward_residual_f32_bf16", "rmsnorm_forward_residual_f32_bf16_any"],
];
const BACKWARD_INPUT: Variants = &[
    ["rmsnorm_backward_input_bf16", "rmsnorm_backward_input_bf16_any"],
    ["rmsnorm_backward_input_f32_bf16", "rmsnorm_backward_input_f32_bf16_any"],
];
const BACKWARD_GROUPS: Variants = &[
    ["rmsnorm_backward_groups_bf16", "rmsnorm_backward_groups_bf16_any"],
    ["rmsnorm_backward_groups_f32_bf16", "rmsnorm_backward_groups_f32_bf16_any"],
];
