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
        let t = self.expect_activation("rmsnorm::forward inp", args.inp.dtype())?;
        let out = self.tensor_address_mut("rmsnorm::forward out", &mut args.out, t)?;
        let rstd = self.tensor_address_mut("rmsnorm::forward rstd", &mut args.rstd, DType::F32)?;
        let inp = self.tensor_address("rmsnorm::forward inp", args.inp, t)?;
        let weight = self.tensor_address("rmsnorm::forward weight", args.weight, DType::F32)?;
        let kernel = match (t, whole_runs(t, columns, &[out, inp, weight])) {
            (DType::Bf16, true) => "rmsnorm_forward_bf16",
            (DType::Bf16, false) => "rmsnorm_forward_bf16_any",
            (_, true) => "rmsnorm_forward_f32",
            (_, false) => "rmsnorm_forward_f32_any",
        };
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
        let rows = args.inp.shape()[0];
        let columns = args.inp.shape()[1];
        let t = self.expect_activation("rmsnorm::forward_residual inp", args.inp.dtype())?;
        let out = self.tensor_address_mut("rmsnorm::forward_residual out", &mut args.out, t)?;
        let rstd =
            self.tensor_address_mut("rmsnorm::forward_residual rstd", &mut args.rstd, DType::F32)?;
        let sum = self.tensor_address_mut("rmsnorm::forward_residual sum", &mut args.sum, t)?;
        let residual =
            self.tensor_address("rmsnorm::forward_residual residual", args.residual, t)?;
        let inp = self.tensor_address("rmsnorm::forward_residual inp", args.inp, t)?;
        let weight =
            self.tensor_address("rmsnorm::forward_residual weight", args.weight, DType::F32)?;
        let kernel = match (t, whole_runs(t, columns, &[out, sum, residual, inp, weight])) {
            (DType::Bf16, true) => "rmsnorm_forward_residual_bf16",
            (DType::Bf16, false) => "rmsnorm_forward_residual_bf16_any",
            (_, true) => "rmsnorm_forward_residual_f32",
            (_, false) => "rmsnorm_forward_residual_f32_any",
        };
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
        let t = self.expect_activation("rmsnorm::backward inp", args.inp.dtype())?;
        let dinp = self.tensor_address_mut("rmsnorm::backward dinp", &mut args.dinp, t)?;
        let dweight =
            self.tensor_address_mut("rmsnorm::backward dweight", &mut args.dweight, DType::F32)?;
        let dout = self.tensor_address("rmsnorm::backward dout", args.dout, t)?;
        let inp = self.tensor_address("rmsnorm::backward inp", args.inp, t)?;
        let weight = self.tensor_address("rmsnorm::backward weight", args.weight, DType::F32)?;
        let rstd = self.tensor_address("rmsnorm::backward rstd", args.rstd, DType::F32)?;
        let aligned = whole_runs(t, columns, &[dinp, dout, inp, weight]);
        let input = |kernel| {
            let call = self
                .kernel(OP, kernel)
                .warps(rows, self.launches.rmsnorm_rows)
                .pointer(dinp)
                .pointer(dout);
            call.pointer(inp).pointer(weight).pointer(rstd).count(rows).extent(columns).launch()
        };
        if t == DType::F32 {
            // The second kernel reads only inputs that the first one does not change.
            input(if aligned { "rmsnorm_backward_input_f32" } else { INPUT_F32_ANY })?;
            let call = self.kernel(OP, "rmsnorm_backward_weight_f32").threads(columns, COLUMNS);
            let call = call.pointer(dweight).pointer(dout).pointer(inp).pointer(rstd);
            return call.count(rows).extent(columns).launch();
        }
        let groups = rows.div_ceil(GROUP_ROWS);
        if groups == 0 {
            return Ok(());
        }
        self.with_scratch(OP, groups * columns * size_of::<f32>(), |sums| {
            // Two unfinished sums for each column, in whole runs.
            let shared = 2 * columns.next_multiple_of(8) * size_of::<f32>();
            let kernel = if aligned {
                "rmsnorm_backward_groups_bf16"
            } else {
                "rmsnorm_backward_groups_bf16_any"
            };
            if shared <= SHARED_AT_MOST && self.fits_shared_memory(kernel, shared) {
                let call = self.kernel(OP, kernel).grid([groups, 1, 1]);
                let call = call.block([32 * GROUP_PARTIALS, 1, 1]).shared(shared).pointer(dinp);
                let call = call.pointer(sums).pointer(dout).pointer(inp).pointer(weight);
                call.pointer(rstd).count(rows).extent(columns).launch()?;
            } else {
                input(if aligned { "rmsnorm_backward_input_bf16" } else { INPUT_BF16_ANY })?;
                let call = self.kernel(OP, "rmsnorm_backward_weight_groups_bf16");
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

/// Whether rows of `columns` elements at these addresses consist of whole runs of 16 bytes.
pub(super) fn whole_runs(dtype: DType, columns: usize, at: &[DeviceAddress]) -> bool {
    (columns * dtype.size_bytes()).is_multiple_of(16) && at.iter().all(|a| a.0.is_multiple_of(16))
}

/// Threads in a block that has one thread per column.
const COLUMNS: usize = 128;
/// With more shared memory, too few blocks fit on a multiprocessor. Ampere has 163 KiB for all.
const SHARED_AT_MOST: usize = 100 << 10;
const INPUT_F32_ANY: &str = "rmsnorm_backward_input_f32_any";
const INPUT_BF16_ANY: &str = "rmsnorm_backward_input_bf16_any";
