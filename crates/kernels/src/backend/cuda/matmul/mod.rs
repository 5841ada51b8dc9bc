//! Matmuls. `bf16` and `grid` use tensor cores: with Hopper's warpgroups if they passed their tests
//! on this device, else with mma.sync.

mod grid;
mod linear;
mod tiles;

use std::sync::Arc;

use tiles::TileKernels;

use super::Cuda;
use super::device::{DeviceAddress, Matrix};
use super::launch::Call;
use super::rmsnorm::whole_runs;
use crate::backend::row_major::TensorPacker;
use crate::ops::matmul::{
    AccumulatorInit, BackwardInput, BackwardWeight, Forward, ForwardPacked, Kernel, LinearBackward,
    LinearForward,
};
use crate::ops::packing::{MatrixSpec, PackingBackend};
use crate::ops::{OpError, Profile};
use crate::tensor::{DType, Tensor, View, ViewMut};

impl Kernel for Cuda {
    fn matmul_forward(&self, mut args: Forward<'_>, start: AccumulatorInit) -> Result<(), OpError> {
        let t = args.precision.activation_dtype();
        let n = args.inp.shape()[0];
        let i = args.inp.shape()[1];
        let o = args.weight.shape()[0];
        let gemm = Gemm {
            out: self.tensor_address_mut("matmul::forward out", &mut args.out, t)?,
            a: self.tensor_address("matmul::forward inp", args.inp, t)?,
            b: self.tensor_address("matmul::forward weight", args.weight, t)?,
            extents: [n, o, i],
            layout: Layout::Forward,
            start,
        };
        gemm.run(self, "matmul::forward", args.precision)
    }

    fn matmul_packer<'a>(
        &'a self,
        specs: &'a [MatrixSpec],
        precision: Profile,
    ) -> Result<Box<dyn PackingBackend + 'a>, OpError> {
        let prepare = move |weight: Arc<Tensor>| match precision {
            Profile::Grid => Ok(Arc::new(grid::pack(self, weight.view())?)),
            _ => Ok(weight),
        };
        Ok(Box::new(TensorPacker::new(self, specs, precision, prepare)))
    }

    fn matmul_forward_packed(
        &self,
        args: ForwardPacked<'_>,
        start: AccumulatorInit,
    ) -> Result<(), OpError> {
        let precision = args.weight.precision();
        if precision == Profile::Grid {
            return grid::forward_packed(self, args, start);
        }
        let weight = args.weight.elements();
        self.matmul_forward(Forward { out: args.out, inp: args.inp, weight, precision }, start)
    }

    fn matmul_backward_input(&self, mut args: BackwardInput<'_>) -> Result<(), OpError> {
        let t = args.precision.activation_dtype();
        let n = args.dout.shape()[0];
        let o = args.dout.shape()[1];
        let i = args.weight.shape()[1];
        let gemm = Gemm {
            out: self.tensor_address_mut("matmul::backward_input dinp", &mut args.dinp, t)?,
            a: self.tensor_address("matmul::backward_input dout", args.dout, t)?,
            b: self.tensor_address("matmul::backward_input weight", args.weight, t)?,
            extents: [n, i, o],
            layout: Layout::BackwardInput,
            start: AccumulatorInit::Zero,
        };
        gemm.run(self, "matmul::backward_input", args.precision)
    }

    fn matmul_backward_weight(&self, mut args: BackwardWeight<'_>) -> Result<(), OpError> {
        let t = args.precision.activation_dtype();
        let n = args.dout.shape()[0];
        let o = args.dout.shape()[1];
        let i = args.inp.shape()[1];
        let gemm = Gemm {
            out: self.tensor_address_mut(
                "matmul::backward_weight dweight",
                &mut args.dweight,
                DType::F32,
            )?,
            a: self.tensor_address("matmul::backward_weight dout", args.dout, t)?,
            b: self.tensor_address("matmul::backward_weight inp", args.inp, t)?,
            extents: [o, i, n],
            layout: Layout::BackwardWeight,
            start: args.start,
        };
        gemm.run(self, "matmul::backward_weight", args.precision)
    }

    fn matmul_round_weight(&self, out: ViewMut<'_>, weight: View<'_>) -> Result<(), OpError> {
        linear::round_weight(self, out, weight)
    }

    fn matmul_linear_forward(&self, args: LinearForward<'_>) -> Result<(), OpError> {
        if args.precision == Profile::Grid {
            return linear::forward(self, args);
        }
        args.run_unfused(self)
    }

    fn matmul_linear_backward(&self, args: LinearBackward<'_>) -> Result<(), OpError> {
        if args.precision == Profile::Grid {
            return linear::backward(self, args);
        }
        args.run_unfused(self)
    }
}

/// Which operands are contiguous along k.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Layout {
    /// Both A and B.
    Forward,
    /// Only A.
    BackwardInput,
    /// Neither.
    BackwardWeight,
}

impl Layout {
    /// Whether A and B are contiguous along k.
    fn along(self) -> [bool; 2] {
        match self {
            Self::Forward => [true, true],
            Self::BackwardInput => [true, false],
            Self::BackwardWeight => [false, false],
        }
    }
}

/// `out(M, N) = [out +] A · B`.
struct Gemm {
    out: DeviceAddress,
    a: DeviceAddress,
    b: DeviceAddress,
    /// M, N and K.
    extents: [usize; 3],
    layout: Layout,
    start: AccumulatorInit,
}

impl Gemm {
    fn run(&self, cuda: &Cuda, op: &'static str, precision: Profile) -> Result<(), OpError> {
        match precision {
            Profile::Bf16 => self.run_bf16(cuda, op),
            Profile::Grid => self.run_grid(cuda, op),
            Profile::F32 => Err(OpError::Unsupported { what: op, precision }),
        }
    }

    fn run_bf16(&self, cuda: &Cuda, op: &'static str) -> Result<(), OpError> {
        let whole = |x: Matrix| whole_runs(DType::Bf16, x.columns, &[x.address]);
        let aligned = self.operands().into_iter().all(whole);
        if aligned {
            return self.multiply(cuda, op, Profile::Bf16, self.operands());
        }
        self.launch(cuda, op, TileKernels::unaligned(), |call| call.pointer(self.a).pointer(self.b))
    }

    /// Multiplies operands whose rows consist of whole runs of 16 bytes.
    fn multiply(
        &self,
        cuda: &Cuda,
        op: &'static str,
        precision: Profile,
        [a, b]: [Matrix; 2],
    ) -> Result<(), OpError> {
        if cuda.device.has_warp_groups()
            && cuda.launches.matmul_wgmma != 0
            && !self.extents.contains(&0)
        {
            let kernels = TileKernels::wgmma(cuda.launches, precision);
            return self.launch(cuda, op, kernels, |call| call.tensor_maps(&[a, b]));
        }
        let kernels = TileKernels::mma(cuda.launches, precision);
        self.launch(cuda, op, kernels, |call| call.pointer(a.address).pointer(b.address))
    }

    /// A and B as they are stored.
    fn operands(&self) -> [Matrix; 2] {
        let [m, n, k] = self.extents;
        let [along_a, along_b] = self.layout.along();
        let matrix = |address, outer, along| {
            if along {
                Matrix { address, count: 1, rows: outer, columns: k }
            } else {
                Matrix { address, count: 1, rows: k, columns: outer }
            }
        };
        [matrix(self.a, m, along_a), matrix(self.b, n, along_b)]
    }

    /// Launches a block for each tile of outputs. `with_operands` adds the arguments for A and B.
    fn launch<'a>(
        &self,
        cuda: &'a Cuda,
        op: &'static str,
        kernels: TileKernels,
        with_operands: impl FnOnce(Call<'a>) -> Call<'a>,
    ) -> Result<(), OpError> {
        let TileKernels { names, tile, threads, shared_bytes } = kernels;
        let [m, n, k] = self.extents;
        let tiles = m.div_ceil(tile[0]) * n.div_ceil(tile[1]);
        let call = cuda.kernel(op, names[self.layout as usize]).shared(shared_bytes);
        let call = with_operands(call.grid([tiles, 1, 1]).block([threads, 1, 1]).pointer(self.out));
        let existing = usize::from(self.start == AccumulatorInit::Existing);
        call.extent(m).extent(n).extent(k).extent(existing).launch()
    }
}
