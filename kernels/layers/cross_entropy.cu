// Softmax and cross-entropy in one kernel: losses, and gradients that overwrite the bf16 logits
// (docs/internals/arithmetic.md, 16.6). Launcher:
// crates/kernels/src/backend/cuda/cross_entropy.rs.
//
// One block per row: eight warps, with 2,048 partials. A thread reads
// and writes only its own elements. So it can keep them in shared memory without a barrier
// (CACHED), and the logits are read only once.

#include "common/rows.cuh"
#include "common/tensor_core.cuh"

namespace {

// ops::cross_entropy::IGNORE_INDEX.
constexpr uint32_t IGNORE_INDEX = 0xffffffffu;

template <class T> constexpr int THREADS = 256;

template <class T> constexpr int STRIDE = THREADS<T> * RUN<T>;

// Combines x[0], x[stride], … x[(N - 1) * stride] in a butterfly over distances N / 2, … 1.
template <int N, class Join>
__device__ __forceinline__ float butterfly(const float* x, int stride, Join join) {
  float joined[N];
#pragma unroll
  for (int i = 0; i < N; i++) joined[i] = x[i * stride];
#pragma unroll
  for (int width = N / 2; width > 0; width /= 2) {
#pragma unroll
    for (int i = 0; i < width; i++) joined[i] = join(joined[i], joined[i + width]);
  }
  return joined[0];
}

// Combines `x` of all threads in a butterfly over distances THREADS / 2, … 1: a sum or a maximum.
// Each `Join` has its own shared memory, and may be used once.
template <class T, class Join> __device__ __forceinline__ float across_threads(float x, Join join) {
  __shared__ float slots[THREADS<T>];
  slots[threadIdx.x] = x;
  __syncthreads();
  x = butterfly<THREADS<T> / 32>(slots + threadIdx.x % 32, 32, join);
#pragma unroll
  for (int lanes = 16; lanes > 0; lanes /= 2) x = join(x, __shfl_xor_sync(0xffffffffu, x, lanes));
  return x;
}

// The largest logit. Which zero or NaN wins does not change any result, so this need not be
// `larger`. Fills `cache` if CACHED.
template <class T, bool ALIGNED, bool CACHED>
__device__ __forceinline__ float row_max(T* cache, const T* logits, int vocab) {
  float highest = __int_as_float(0xff800000);
  if constexpr (ALIGNED) {
    __nv_bfloat162 pair = __float2bfloat162_rn(highest);
#pragma unroll 4
    for (int first = threadIdx.x * RUN<T>; first < vocab; first += STRIDE<T>) {
      uint4 run = *reinterpret_cast<const uint4*>(logits + first);
      if (CACHED) *reinterpret_cast<uint4*>(cache + first) = run;
#pragma unroll
      for (int i = 0; i < 4; i++) pair = __hmax2(pair, reinterpret_cast<__nv_bfloat162*>(&run)[i]);
    }
    highest = fmaxf(widen(pair.x), widen(pair.y));
  } else {
    static_assert(!CACHED);
    for (int first = threadIdx.x * RUN<T>; first < vocab; first += STRIDE<T>) {
      float x[RUN<T>] = {};
      load_run<T, ALIGNED>(x, logits, first, vocab);
#pragma unroll
      for (int i = 0; i < RUN<T>; i++) {
        if (ALIGNED || first + i < vocab) highest = fmaxf(x[i], highest);
      }
    }
  }
  return across_threads<T>(highest, [](float a, float b) { return fmaxf(a, b); });
}

// exp(logit - highest) for the runs of one thread. The sum and the gradient both need them, and
// computing all twice would take an A100 longer than the memory traffic. So the first KEPT runs
// stay in registers.
template <class T, bool ALIGNED, int KEPT> struct Exponentials {
  const T* logits;
  int vocab;
  float highest;
  float kept[KEPT > 0 ? KEPT : 1][RUN<T>];

  __device__ void compute(float (&e)[RUN<T>], int first) const {
    load_run<T, ALIGNED>(e, logits, first, vocab);
#pragma unroll
    for (int i = 0; i < RUN<T>; i++) e[i] = exact_exp_no_overflow(e[i] - highest);
  }

  // Calls visit(exponentials, index of the first) for each run, in ascending order.
  template <bool IS_FIRST_PASS, class Visit> __device__ void for_each_run(Visit visit) {
    int first = threadIdx.x * RUN<T>;
#pragma unroll
    for (int run = 0; run < KEPT; run++, first += STRIDE<T>) {
      if (first >= vocab) continue;
      if (IS_FIRST_PASS) compute(kept[run], first);
      visit(kept[run], first);
    }
    for (; first < vocab; first += STRIDE<T>) {
      float e[RUN<T>] = {};
      compute(e, first);
      visit(e, first);
    }
  }
};

// The row sum of the partials of all threads.
template <class T> __device__ __forceinline__ float row_sum(const float (&sums)[RUN<T>]) {
  // The butterfly begins with the longest distances. After a transposition they lie within a
  // thread, which then has one sum to exchange instead of RUN.
  __shared__ __align__(16) float partials[STRIDE<T>];
  store_floats<true>(partials, sums, threadIdx.x * RUN<T>, STRIDE<T>);
  __syncthreads();
  auto add = [](float a, float b) { return a + b; };
  return across_threads<T>(butterfly<RUN<T>>(partials + threadIdx.x, THREADS<T>, add), add);
}

template <class T, bool ALIGNED, bool CACHED, bool GRADIENT>
__device__ __forceinline__ void row(float* losses, T* logits, const uint32_t* targets, int vocab,
                                    float scale) {
  DYNAMIC_SHARED(T, cache);
  T* x_row = logits + (int64_t)blockIdx.x * vocab;
  uint32_t target = targets[blockIdx.x];
  // The whole block returns, so no thread waits at a barrier.
  if (target == IGNORE_INDEX) {
    if (threadIdx.x == 0) losses[blockIdx.x] = 0.0f;
    if (!GRADIENT) return;
    for (int first = threadIdx.x * RUN<T>; first < vocab; first += STRIDE<T>) {
      float zeros[RUN<T>] = {};
      store_run<T, ALIGNED>(x_row, zeros, first, vocab);
    }
    return;
  }
  // The thread whose run has the target reads its logit before it overwrites it. A target outside
  // the vocabulary gives NaN, which stops the step.
  bool has_target = threadIdx.x == target / RUN<T> % THREADS<T>;
  float target_logit = __int_as_float(0x7fffffff);
  if (has_target && target < vocab) target_logit = widen(x_row[target]);

  float highest = row_max<T, ALIGNED, CACHED>(cache, x_row, vocab);
  // With more, registers would limit the number of blocks before shared memory does.
  constexpr int KEPT = CACHED && GRADIENT ? 6 : 0;
  Exponentials<T, ALIGNED, KEPT> exponentials{CACHED ? cache : x_row, vocab, highest};
  float sums[RUN<T>] = {};
  exponentials.template for_each_run<true>([&](float (&e)[RUN<T>], int first) {
#pragma unroll
    for (int i = 0; i < RUN<T>; i++) {
      if (ALIGNED || first + i < vocab) sums[i] += e[i];
    }
  });
  float sum = row_sum<T>(sums);
  if (has_target) losses[blockIdx.x] = (highest + exact_log(sum)) - target_logit;
  if (!GRADIENT) return;

  float factor = scale / sum;
  exponentials.template for_each_run<false>([&](float (&e)[RUN<T>], int first) {
#pragma unroll
    for (int i = 0; i < RUN<T>; i++) e[i] *= factor;
    store_run<T, ALIGNED>(x_row, e, first, vocab);
  });
  // Storing one element twice is cheaper than comparing every index with the target.
  if (has_target && target < vocab) {
    x_row[target] = round_to<T>(exact_exp_no_overflow(target_logit - highest) * factor - scale);
  }
}

}  // namespace

// `_cached` needs shared memory for a whole row. `_any` accepts rows of any length.
#define CROSS_ENTROPY(T, NAME, SUFFIX, ALIGNED, CACHED)                                         \
  extern "C" __global__ void __launch_bounds__(THREADS<T>)                                      \
      cross_entropy_forward_##NAME##SUFFIX(float* losses, const T* logits,                      \
                                           const uint32_t* targets, int vocab) {                \
    row<T, ALIGNED, CACHED, false>(losses, const_cast<T*>(logits), targets, vocab, 0.0f);       \
  }                                                                                             \
  extern "C" __global__ void __launch_bounds__(THREADS<T>)                                      \
      cross_entropy_forward_backward_##NAME##SUFFIX(                                            \
          float* losses, T* logits, const uint32_t* targets, int vocab, float scale) {          \
    row<T, ALIGNED, CACHED, true>(losses, logits, targets, vocab, scale);                       \
  }
CROSS_ENTROPY(bf16, bf16, , true, false)
CROSS_ENTROPY(bf16, bf16, _cached, true, true)
CROSS_ENTROPY(bf16, bf16, _any, false, false)
