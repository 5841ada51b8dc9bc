// The weight gradient of the profile `f32`, with plain FMAs: docs/reference/arithmetic.md, section
// 4. LoRA merges its adapters with it in every profile (section 22). Launcher:
// crates/kernels/src/backend/cuda/matmul/.
//
// A block of 16 x 16 threads owns 64 x 64 outputs for all of k, so every output is one chain.

#include "exact.cuh"

namespace {

constexpr int TILE = 64, TILE_K = 16, SIDE = 16, PER_THREAD = TILE / SIDE;

// Copies a tile of an operand that has k rows of `outer` elements.
__device__ __forceinline__ void fetch(float (&tile)[TILE_K][TILE + 1], const float* from, int outer,
                                      int k, int outer0, int k0) {
  int thread = threadIdx.y * SIDE + threadIdx.x;
  for (int i = thread; i < TILE * TILE_K; i += SIDE * SIDE) {
    int o = i % TILE, kk = i / TILE;
    bool inside = outer0 + o < outer && k0 + kk < k;
    tile[kk][o] = inside ? from[(int64_t)(k0 + kk) * outer + outer0 + o] : 0.0f;
  }
}

}  // namespace

extern "C" __global__ void __launch_bounds__(SIDE* SIDE)
    matmul_backward_weight_f32(float* out, const float* a, const float* b, int m, int n, int k,
                               int existing) {
  __shared__ float tile_a[TILE_K][TILE + 1], tile_b[TILE_K][TILE + 1];
  int m0 = blockIdx.y * TILE, n0 = blockIdx.x * TILE;
  float sums[PER_THREAD][PER_THREAD];
  auto row = [&](int i) { return m0 + (int)threadIdx.y + SIDE * i; };
  auto column = [&](int j) { return n0 + (int)threadIdx.x + SIDE * j; };
  for (int i = 0; i < PER_THREAD; i++) {
    for (int j = 0; j < PER_THREAD; j++) {
      bool there = existing && row(i) < m && column(j) < n;
      sums[i][j] = there ? out[(int64_t)row(i) * n + column(j)] : 0.0f;
    }
  }
  for (int k0 = 0; k0 < k; k0 += TILE_K) {
    fetch(tile_a, a, m, k, m0, k0);
    fetch(tile_b, b, n, k, n0, k0);
    __syncthreads();
    int end = min(TILE_K, k - k0);
    for (int kk = 0; kk < end; kk++) {
      float x[PER_THREAD], y[PER_THREAD];
#pragma unroll
      for (int i = 0; i < PER_THREAD; i++) {
        x[i] = tile_a[kk][threadIdx.y + SIDE * i];
        y[i] = tile_b[kk][threadIdx.x + SIDE * i];
      }
#pragma unroll
      for (int i = 0; i < PER_THREAD; i++) {
#pragma unroll
        for (int j = 0; j < PER_THREAD; j++) sums[i][j] = fmaf(x[i], y[j], sums[i][j]);
      }
    }
    __syncthreads();
  }
  for (int i = 0; i < PER_THREAD; i++) {
    for (int j = 0; j < PER_THREAD; j++) {
      if (row(i) < m && column(j) < n) out[(int64_t)row(i) * n + column(j)] = sums[i][j];
    }
  }
}
