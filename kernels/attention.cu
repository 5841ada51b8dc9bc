// Appends to the KV cache. Launcher: crates/kernels/src/backend/cuda/attention/mod.rs. The other
// files named attention_* have the forward and backward passes.

#include "exact.cuh"

// One block per token. The last `width` elements of its row of qkv become its row of the cache.
extern "C" __global__ void attention_append_bf16(bf16* cache, const bf16* qkv, int width, int row) {
  int64_t n = blockIdx.x;
  const bf16* from = qkv + n * row + (row - width);
  for (int i = threadIdx.x; i < width; i += blockDim.x) cache[n * width + i] = from[i];
}
