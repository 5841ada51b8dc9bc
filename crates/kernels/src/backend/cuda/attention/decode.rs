//! Decoding. Whatever the number of sequences, one launch appends to all KV caches, and one attends
//! to them. The kernels read all positions and addresses from a table, so the launches are the same
//! for every token.

use super::grid::padded_extents;
use super::tensor_cores::of_width;
use crate::backend::cuda::device::DeviceAddress;
use crate::backend::cuda::launch::Call;
use crate::backend::cuda::scratch::padded_bytes;
use crate::backend::cuda::tables::TableKind;
use crate::backend::cuda::{Cuda, blocks};
use crate::ops::attention::{CACHE_BLOCK, Decode, Extents, QUERY_TILE, cache_shape};
use crate::ops::{OpError, OperandFormat, Profile};
use crate::tensor::DType::Bf16;

pub(super) fn decode(cuda: &Cuda, mut args: Decode<'_>) -> Result<(), OpError> {
    let precision = args.precision;
    if precision == Profile::F32 {
        return Err(OpError::Unsupported { what: OP, precision });
    }
    let e = args.extents(args.qkv.shape()[0]);
    let out = cuda.tensor_address_mut("attention::decode out", &mut args.out, Bf16)?;
    let qkv = cuda.tensor_address("attention::decode qkv", args.qkv, Bf16)?;
    let chunks = chunks(&args);
    let count = chunks.len();
    let mut words = chunks.into_flattened();
    let first_cache = size_of_val(words.as_slice()) + args.layer * args.sequences.len() * 8;
    words.extend(cache_addresses(cuda, &mut args)?);
    cuda.with_table(OP, TableKind::Chunks, words, |chunks| {
        let pass = Pass { cuda, e, out, qkv, chunks, count, caches: chunks.plus(first_cache) };
        if precision.operand_format() == OperandFormat::Grid {
            pass.run_grid()
        } else {
            pass.run_bf16()
        }
    })
}

/// The entries that `find_chunk` of kernels/attention/attention_tables.cuh reads.
fn chunks(args: &Decode<'_>) -> Vec<[u32; 4]> {
    let mut chunks = Vec::new();
    let mut row = 0;
    for (index, sequence) in args.sequences.iter().enumerate() {
        let mut position = sequence.positions.start;
        while position < sequence.positions.end {
            let end = (position + 1).next_multiple_of(QUERY_TILE).min(sequence.positions.end);
            chunks.push([row, end - position, position, index].map(|x| x as u32));
            row += end - position;
            position = end;
        }
    }
    // The last positions have the most keys, so their blocks start first.
    chunks.reverse();
    chunks
}

/// `(L, S)`: the address of each cache, as two words. With all layers in it, the table is uploaded
/// once per token instead of once per layer.
fn cache_addresses(cuda: &Cuda, args: &mut Decode<'_>) -> Result<Vec<u32>, OpError> {
    let layers = args.sequences.iter().map(|sequence| sequence.caches.len()).min().unwrap_or(0);
    let mut words = Vec::with_capacity(2 * layers * args.sequences.len());
    for layer in 0..layers {
        for sequence in &mut args.sequences {
            let cache = &mut sequence.caches[layer].view_mut();
            let DeviceAddress(address) =
                cuda.tensor_address_mut("attention::decode cache", cache, Bf16)?;
            words.extend([address as u32, (address >> 32) as u32]);
        }
    }
    Ok(words)
}

/// The launches for one layer.
struct Pass<'a> {
    cuda: &'a Cuda,
    /// The new tokens of all sequences count as one sequence here.
    e: Extents,
    out: DeviceAddress,
    qkv: DeviceAddress,
    chunks: DeviceAddress,
    /// The number of chunks.
    count: usize,
    /// The addresses of this layer's caches.
    caches: DeviceAddress,
}

impl<'a> Pass<'a> {
    fn run_bf16(&self) -> Result<(), OpError> {
        let e = self.e;
        let names = ["attention_decode_tc_32", "attention_decode_tc_64", "attention_decode_tc_128"];
        let attend = of_width("attention::decode extents", e, names)?;
        let call = self.kernel("attention_append_bf16", 2 * e.kv_heads).block([128, 1, 1]);
        call.pointer(self.qkv).extent(e.heads).extent(e.head_dim).launch()?;
        let call = self.kernel(attend, e.heads).heads(blocks::FORWARD_MMA, e.head_dim);
        call.pointer(self.out).pointer(self.qkv).extent(e.kv_heads).f32(e.log2_scale()).launch()
    }

    fn run_grid(&self) -> Result<(), OpError> {
        let e = self.e;
        let padded = padded_extents(OP, e)?;
        let [append, attend] = match padded.head_dim {
            64 => ["attention_append_grid_64", "attention_decode_grid_64"],
            _ => ["attention_append_grid_128", "attention_decode_grid_128"],
        };
        let [_, stride] = cache_shape(0, e.kv_heads, e.head_dim, Profile::Grid);
        let cache_row = |call: Call<'a>| {
            let head_stride = e.head_dim.next_multiple_of(CACHE_BLOCK);
            call.extent(stride).extent(head_stride).extent(e.kv_heads).extent(e.head_dim)
        };
        let query_bytes = padded_bytes(Bf16, e.rows() * e.heads * padded.head_dim);
        self.cuda.with_scratch(OP, query_bytes, |queries| {
            let call = self
                .kernel(append, e.heads + 2 * e.kv_heads)
                .heads(blocks::ROUND_HEADS, e.head_dim);
            cache_row(call.pointer(queries).pointer(self.qkv)).launch()?;
            let call = self.kernel(attend, e.heads).heads(blocks::DECODE_GRID, padded.head_dim);
            cache_row(call.pointer(self.out).pointer(queries)).f32(e.log2_scale()).launch()
        })
    }

    /// A launch with a block for each chunk and each of `heads`.
    fn kernel(&self, name: &'static str, heads: usize) -> Call<'a> {
        let call = self.cuda.kernel(OP, name).grid([self.count, heads, 1]);
        call.pointer(self.chunks).pointer(self.caches)
    }
}

const OP: &str = "attention::decode";
