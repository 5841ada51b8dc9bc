// Appends to the KV cache in `bf16`. Launcher: crates/kernels/src/backend/cuda/attention/decode.rs.
// The other files named attention_* have the forward and backward passes.

#include "attention/attention_tables.cuh"

using namespace attention_tc;

// Grid: (chunks, key and value heads). The heads that follow the queries in a token's row of qkv
// become its row of the cache. Threads copy 16 bytes at a time.
extern "C" __global__ void attention_append_bf16(const int4* chunks, bf16* const* caches,
                                                 const bf16* qkv, int heads, int head_dim) {
  Chunk chunk = find_chunk(chunks, caches);
  int64_t cache_row = gridDim.y * head_dim, qkv_row = cache_row + heads * head_dim;
  bf16* to = chunk.cache + chunk.first_position * cache_row + blockIdx.y * head_dim;
  const bf16* from = qkv + chunk.first_row * qkv_row + (heads + blockIdx.y) * head_dim;
  unsigned runs = head_dim / 8;
#pragma unroll 1
  for (unsigned i = threadIdx.x; i < chunk.tokens * runs; i += blockDim.x) {
    unsigned token = i / runs, column = i % runs * 8;
    *reinterpret_cast<uint4*>(to + token * cache_row + column) =
        *reinterpret_cast<const uint4*>(from + token * qkv_row + column);
  }
}
