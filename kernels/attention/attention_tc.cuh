// Shared by the attention kernels on tensor cores: tiles of heads in shared memory, their fragments,
// and the online softmax. Definitions: docs/internals/arithmetic.md, 16.7 (`bf16`) and 21.5 (`grid`).

#pragma once

#include "attention/attention_tables.cuh"
#include "common/blocks.cuh"
#include "common/grid.cuh"
#include "common/tensor_core.cuh"

namespace blocks {
#include "attention/blocks.inc"
}

namespace attention_tc {

// Keys in a tile, and queries in a tile of backward. Results depend on both.
constexpr int KEYS = 128, QUERIES = 64;

// threadIdx.x. What is derived from it is computed again, instead of holding registers during a loop.
__device__ __forceinline__ unsigned fresh_thread_index() {
  unsigned thread;
  asm volatile("mov.u32 %0, %%tid.x;" : "=r"(thread));
  return thread;
}

// A row of a tile has D elements in chunks of 8. They are swizzled, so that the rows of an ldmatrix
// are in different banks.
template <int D> __device__ __forceinline__ int chunk_offset(int row, int chunk) {
  int swizzle = D == 32 ? row >> 1 & 3 : row & 7;
  return row * D + (chunk ^ swizzle) * 8;
}

// Loads ROWS rows of a head, from row `first` on. Rows before 0 and from `count` on are zeros.
// `from` is the head's element 0 of row 0, and rows are `stride` elements apart. Columns from `width`
// on, which is a multiple of 8, are zeros too. All THREADS of the block must call it.
template <int D, int ROWS, int THREADS>
__device__ __forceinline__ void fetch(bf16* tile, const bf16* from, int64_t stride, int first,
                                      int count, int width = D) {
  // At most one cache line of a row at a time: the other one needs no new address.
  constexpr int CHUNKS = D == 32 ? 4 : 8, STEP = THREADS / CHUNKS;
  static_assert(STEP % 8 == 0 && ROWS % STEP == 0, "all chunks of a thread have the same swizzle");
  unsigned thread = fresh_thread_index();
  int row = thread / CHUNKS, chunk = thread % CHUNKS;
  tile += chunk_offset<D>(row, chunk);
  from += (first + row) * stride + chunk * 8;
#pragma unroll
  for (int i = 0; i < ROWS; i += STEP, from += STEP * stride) {
    bool there = (unsigned)(first + row + i) < (unsigned)count;
#pragma unroll
    for (int d = 0; d < D; d += 64) {
      cp_async_16(shared_address(tile, i * D + d), from + d, there && d + chunk * 8 < width);
    }
  }
}

// Returns when all copies of the block have arrived, and no thread reads the previous stage.
__device__ __forceinline__ void wait_for_copies() {
  cp_async_commit();
  cp_async_wait<0>();
  __syncthreads();
}

// This lane's row of an ldmatrix, in quadrant (down, right) of the 16 x 16 elements at (row, d).
// The swizzle does not depend on `row` and d / 64, so these become offsets in the instruction.
template <int D>
__device__ __forceinline__ uint32_t quadrant(const bf16* tile, int row, int d, int down,
                                             int right) {
  int lane_offset = chunk_offset<D>(threadIdx.x % 8 + down * 8, d % 64 / 8 + right);
  return shared_address(tile + lane_offset, row * D + d / 64 * 64);
}

// The m16 x k16 fragment at (row, d) of a tile. The tile's rows are the rows of the product.
template <int D>
__device__ __forceinline__ void load_a(uint32_t (&a)[4], const bf16* tile, int row, int d) {
  ldmatrix_x4(a, quadrant<D>(tile, row, d, threadIdx.x / 8 % 2, threadIdx.x / 16 % 2));
}

// Two n8 x k16 fragments, at (row, d) and (row + 8, d). The tile's rows are the columns of the
// product, and k is d.
template <int D>
__device__ __forceinline__ void load_b(uint32_t (&b)[4], const bf16* tile, int row, int d) {
  ldmatrix_x4(b, quadrant<D>(tile, row, d, threadIdx.x / 16 % 2, threadIdx.x / 8 % 2));
}

// Two n8 x k16 fragments, at (row, d) and (row, d + 8). k is the tile's row, and d is the column of
// the product.
template <int D>
__device__ __forceinline__ void load_b_across(uint32_t (&b)[4], const bf16* tile, int row, int d) {
  ldmatrix_x4_trans(b, quadrant<D>(tile, row, d, threadIdx.x / 8 % 2, threadIdx.x / 16 % 2));
}

// Two neighbouring tiles of sums (16 x 8 each) as the 16 x 16 left operand of the next matmul.
__device__ __forceinline__ void as_left(uint32_t (&a)[4], const float (&x)[4],
                                        const float (&y)[4]) {
  a[0] = pack(x[0], x[1]);
  a[1] = pack(x[2], x[3]);
  a[2] = pack(y[0], y[1]);
  a[3] = pack(y[2], y[3]);
}

// Rounds `left` (16 x 2 N) to the grid, and multiplies it by as many rows of a tile, from `row` on.
// Calls `use(x, sum)` with each of this thread's D / 2 exact sums.
template <int D, int N, class F>
__device__ __forceinline__ void exact_product(const float (&left)[N], const bf16* tile, int row,
                                              F use) {
  uint32_t a[N / 8][4], b[4];
  grid::round_fragments(a, left);
  // 32 columns at a time: four independent chains, in few registers.
#pragma unroll
  for (int d = 0; d < D; d += 32) {
    float sums[4][4] = {};
#pragma unroll
    for (int j = 0; j < N / 8; j++) {
#pragma unroll
      for (int i = 0; i < 4; i += 2) {
        load_b_across<D>(b, tile, row + 16 * j, d + 8 * i);
        mma_m16n8k16(sums[i], a[j], b[0], b[1]);
        mma_m16n8k16(sums[i + 1], a[j], b[2], b[3]);
      }
    }
#pragma unroll
    for (int x = 0; x < 16; x++) use(d / 2 + x, flat(sums)[x]);
  }
}

// Writes `finish(sum)` for this thread's part of its row r, to a head of even size.
template <int N, class F>
__device__ __forceinline__ void store_head(bf16* head, const float (&sums)[N], int r, int head_dim,
                                           F finish) {
  int column = threadIdx.x % 4 * 2;
#pragma unroll
  for (int j = 0; j < N / 4; j++) {
    uint32_t pair = pack(finish(sums[4 * j + 2 * r]), finish(sums[4 * j + 2 * r + 1]));
    if (column < head_dim - 8 * j) *reinterpret_cast<uint32_t*>(head + column + 8 * j) = pair;
  }
}

// Online softmax of a thread's two rows: the largest score so far, the same times c, and the sums
// of the probabilities of even and of odd keys.
template <Arithmetic A> struct Softmax {
  float m[2] = {}, mc[2] = {}, l[2][2] = {};
  // Rescales the sums of the tiles before the last one.
  float alpha[2] = {};

  // Turns the scores of one tile into probabilities. `bf16` rescales the previous sums of values `o`.
  // `grid` leaves that to `add_exact`, and multiplies the probabilities by the tile's `value_steps`.
  // The tile begins with key `key0`. Element 4 j + 2 r + e belongs to query t[r] and key 8 j + 2
  // (lane mod 4) + e of the tile. If `masked`, keys after the query are ignored.
  template <int N>
  __device__ __forceinline__ void tile(float (&s)[KEYS / 2], float (&o)[N], const int (&t)[2],
                                       int key0, bool masked, float c, const float* value_steps) {
    const float none = __int_as_float(0xff800000);
    // One branch for the whole tile. A condition around each exponential becomes a branch of its
    // own, and then they cannot overlap.
    auto mask = [&](float with) {
      if (!masked) return;
      int key = key0 + threadIdx.x % 4 * 2, last[2] = {t[0] - key, t[1] - key};
#pragma unroll
      for (int x = 0; x < KEYS / 2; x++) {
        if (x / 4 * 8 + x % 2 > last[x / 2 % 2]) s[x] = with;
      }
    };
    mask(none);
    // Loaded early, so that the exponentials hide the latency.
    float2 steps[KEYS / 8];
#pragma unroll
    for (int j = 0; A == Arithmetic::Grid && j < KEYS / 8; j++) {
      steps[j] = reinterpret_cast<const float2*>(value_steps)[4 * j + threadIdx.x % 4];
    }
    const float before[2] = {m[0], m[1]};
#pragma unroll
    for (int r = 0; r < 2; r++) {
      // fmaxf takes one instruction and `larger` two. The sign of a zero maximum changes no result.
      float highest = none;
#pragma unroll
      for (int x = 0; x < KEYS / 4; x++) highest = fmaxf(s[x / 2 * 4 + 2 * r + x % 2], highest);
      highest = larger(highest, __shfl_xor_sync(0xffffffffu, highest, 2));
      highest = larger(highest, __shfl_xor_sync(0xffffffffu, highest, 1));
      m[r] = key0 == 0 ? highest : larger(before[r], highest);
      mc[r] = m[r] * c;
    }
#pragma unroll
    for (int x = 0; x < KEYS / 2; x++) s[x] = exact_exp2(fmaf(s[x], c, -mc[x / 2 % 2]));
    mask(0.0f);
#pragma unroll
    for (int r = 0; r < 2; r++) {
      float sums[2] = {};
#pragma unroll
      for (int x = 0; x < KEYS / 4; x++) sums[x % 2] += s[x / 2 * 4 + 2 * r + x % 2];
      if (key0 == 0) {
        l[r][0] = sums[0];
        l[r][1] = sums[1];
      } else {
        alpha[r] = exact_exp2(fmaf(before[r], c, -mc[r]));
        l[r][0] = fmaf(l[r][0], alpha[r], sums[0]);
        l[r][1] = fmaf(l[r][1], alpha[r], sums[1]);
#pragma unroll
        for (int j = 0; A == Arithmetic::Bf16 && j < N / 4; j++) {
          o[4 * j + 2 * r] *= alpha[r];
          o[4 * j + 2 * r + 1] *= alpha[r];
        }
      }
    }
    if constexpr (A == Arithmetic::Grid) {
#pragma unroll
      for (int x = 0; x < KEYS / 2; x++) s[x] *= x % 2 == 0 ? steps[x / 4].x : steps[x / 4].y;
      // A later token's step may be NaN.
      mask(0.0f);
    }
  }

  // Rescales element x of `o`, and adds the last tile's exact sum.
  template <int N> __device__ __forceinline__ void add_exact(float (&o)[N], int x, float sum) const {
    o[x] = fmaf(o[x], alpha[x / 2 % 2], sum);
  }

  // Writes row r of `o`, divided by its `sum` of probabilities.
  template <int N>
  __device__ __forceinline__ void store(bf16* head, const float (&o)[N], int r, float sum,
                                        int head_dim) const {
    float inverse = 1.0f / sum;
    store_head(head, o, r, head_dim, [&](float x) {
      return A == Arithmetic::Grid ? x * inverse + 0.0f : x * inverse;
    });
  }

  // The sum of all probabilities of row r. All threads of a warp must call it.
  __device__ __forceinline__ float sum(int r) const {
    float sums[2];
#pragma unroll
    for (int e = 0; e < 2; e++) {
      sums[e] = l[r][e] + __shfl_xor_sync(0xffffffffu, l[r][e], 2);
      sums[e] += __shfl_xor_sync(0xffffffffu, sums[e], 1);
    }
    return sums[0] + sums[1];
  }
};

// Rows of `qkv` are [H query heads | K key heads | K value heads].
struct Extents {
  int heads, kv_heads;
  template <int D> __device__ int64_t row() const { return (int64_t)(heads + 2 * kv_heads) * D; }
};

}  // namespace attention_tc
