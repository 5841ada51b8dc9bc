//! Forward pass of attention on tensor cores, in blocks of 64 or 128 queries.

use crate::backend::cuda::Cuda;
use crate::backend::cuda::buffer::Buffer;
use crate::backend::cuda::device::{DeviceAddress, Matrix};
use crate::backend::cuda::hopper::numbers;
use crate::backend::cuda::launch::Call;
use crate::ops::OpError;
use crate::ops::attention::{Decode, Extents, Forward, KEY_TILE, QUERY_TILE};
use crate::tensor::DType;

impl Cuda {
    pub(super) fn tc_forward(&self, mut args: Forward<'_>) -> Result<(), OpError> {
        let e = args.extents;
        let out = self.tensor_address_mut("attention::forward out", &mut args.out, DType::Bf16)?;
        let lse = self.tensor_address_mut("attention::forward lse", &mut args.lse, DType::F32)?;
        let qkv = self.tensor_address("attention::forward qkv", args.qkv, DType::Bf16)?;
        match self.forward_map(e, qkv)? {
            Some(map) => self.forward_by_warp_groups(e, out, lse, map),
            None => self.forward_by_mma(e, out, lse, qkv),
        }
    }

    pub(super) fn forward_by_mma(
        &self,
        e: Extents,
        out: DeviceAddress,
        lse: DeviceAddress,
        qkv: DeviceAddress,
    ) -> Result<(), OpError> {
        let names =
            ["attention_forward_tc_32", "attention_forward_tc_64", "attention_forward_tc_128"];
        let kernel = of_width("attention::forward extents", e, names)?;
        let shared = (QUERY_TILE + 2 * KEY_TILE) * e.head_dim * 2;
        let call = self.kernel("attention::forward", kernel);
        let call = call.grid([e.seq_len.div_ceil(QUERY_TILE), e.heads, e.sequences]);
        let call = call.block([128, 1, 1]).shared(shared).pointer(out).pointer(lse).pointer(qkv);
        extents(call, e).f32(e.log2_scale()).launch()
    }

    /// The warpgroup kernel, for Hopper. `map` is the tensor map of qkv.
    fn forward_by_warp_groups(
        &self,
        e: Extents,
        out: DeviceAddress,
        lse: DeviceAddress,
        map: DeviceAddress,
    ) -> Result<(), OpError> {
        let wide = e.head_dim == 128;
        let kernel =
            if wide { "attention_forward_wgmma_128" } else { "attention_forward_wgmma_64" };
        // The queries, two stages of keys and values, and space to align to 1,024 bytes.
        let shared = (2 * QUERY_TILE + 2 * 2 * KEY_TILE) * e.head_dim * 2 + 1024;
        let call = self.kernel("attention::forward", kernel);
        let call = call.grid([e.heads, e.sequences, e.seq_len.div_ceil(2 * QUERY_TILE)]);
        let call = call.block([384, 1, 1]).shared(shared).pointer(out).pointer(lse).pointer(map);
        extents(call, e).f32(e.log2_scale()).launch()
    }

    /// The tensor map of qkv, if the warpgroup kernel should run.
    fn forward_map(
        &self,
        e: Extents,
        qkv: DeviceAddress,
    ) -> Result<Option<DeviceAddress>, OpError> {
        const OP: &str = "attention::forward";
        let nth = match e.head_dim {
            64 => 3,
            128 => 4,
            _ => return Ok(None),
        };
        if e.rows() == 0 || !qkv.0.is_multiple_of(16) {
            return Ok(None);
        }
        if self.passes_probe(OP, nth, || self.probe_forward(OP, e))? {
            self.tensor_maps(OP, &[sequences(e, qkv, e.qkv_width()); 2])
        } else {
            Ok(None)
        }
    }

    /// Whether both forward kernels are bitwise identical, for heads as wide as those of `e`.
    fn probe_forward(&self, op: &'static str, e: Extents) -> Result<Option<bool>, OpError> {
        let failed = |error| self.op_error(op, error);
        let e = Extents { sequences: 2, seq_len: 330, heads: 3, kv_heads: 1, ..e };
        let memory = |bytes| -> Result<Buffer, OpError> {
            Ok(Buffer::new(self.device.clone(), self.device.alloc(bytes).map_err(failed)?))
        };
        let (elements, rows) = (e.rows() * e.qkv_width(), e.rows() * e.heads);
        let outputs = [memory(rows * e.head_dim * 2)?, memory(rows * 4)?];
        let [out, lse] = [0, 1].map(|i| outputs[i].address());
        let qkv = memory(elements * 2)?;
        let Some(map) = self.tensor_maps(op, &[sequences(e, qkv.address(), e.qkv_width()); 2])?
        else {
            return Ok(None);
        };
        self.device.write(qkv.address(), &numbers(elements, 118..128, 3)).map_err(failed)?;
        let results = || -> Result<[Vec<u8>; 2], OpError> {
            let mut results = [vec![0; rows * e.head_dim * 2], vec![0; rows * 4]];
            for (bytes, at) in results.iter_mut().zip([out, lse]) {
                self.device.read(bytes, at).map_err(failed)?;
                self.device.clear(at, bytes.len()).map_err(failed)?;
            }
            Ok(results)
        };
        self.forward_by_mma(e, out, lse, qkv.address())?;
        let run_mma = results()?;
        self.forward_by_warp_groups(e, out, lse, map)?;
        Ok(Some(run_mma == results()?))
    }

    pub(super) fn tc_decode(&self, mut args: Decode<'_>) -> Result<(), OpError> {
        let (e, first) = (args.extents, args.first_position);
        let names = ["attention_decode_tc_32", "attention_decode_tc_64", "attention_decode_tc_128"];
        let kernel = of_width("attention::decode extents", e, names)?;
        let out = self.tensor_address_mut("attention::decode out", &mut args.out, DType::Bf16)?;
        let qkv = self.tensor_address("attention::decode qkv", args.qkv, DType::Bf16)?;
        let cache = self.tensor_address("attention::decode cache", args.cache, DType::Bf16)?;
        // Blocks begin at multiples of 64 positions.
        let blocks = (first + e.seq_len).div_ceil(QUERY_TILE) - first / QUERY_TILE;
        let shared = (QUERY_TILE + 2 * KEY_TILE) * e.head_dim * 2;
        let call = self.kernel("attention::decode", kernel).grid([blocks, e.heads, 1]);
        let call = call.block([128, 1, 1]).shared(shared).pointer(out).pointer(qkv).pointer(cache);
        extents(call, e).extent(first).f32(e.log2_scale()).launch()
    }
}

/// Rows of `columns` elements at `address`, as one matrix per sequence.
pub(super) fn sequences(e: Extents, address: DeviceAddress, columns: usize) -> Matrix {
    Matrix { address, count: e.sequences, rows: e.seq_len, columns }
}

pub(super) fn extents(call: Call<'_>, e: Extents) -> Call<'_> {
    call.extent(e.seq_len).extent(e.heads).extent(e.kv_heads)
}

/// The kernel for heads of 32, 64 or 128 elements.
pub(super) fn of_width(
    what: &'static str,
    e: Extents,
    names: [&'static str; 3],
) -> Result<&'static str, OpError> {
    match e.head_dim {
        32 => Ok(names[0]),
        64 => Ok(names[1]),
        128 => Ok(names[2]),
        d => {
            let why = format!("heads of {d} elements; tensor cores support 32, 64 and 128");
            Err(OpError::Extent { what, why })
        }
    }
}
