// AdamW over many tensors in one launch, and the sums of squares of their gradients. The state is
// f32 (docs/internals/arithmetic.md, section 11). Launchers:
// crates/kernels/src/backend/cuda/{adamw,norm}.rs.
//
// The work is divided into blocks of 4,096 elements of one tensor. A table lists the tensors. The
// field `first` is the number of a tensor's first block, in ascending order.

#include "common/checksum.cuh"
#include "common/rows.cuh"
#include "common/table.cuh"

namespace {

struct Tensors {
  float *param, *m, *v;
  const float* grad;
  // Receives the rounded weights; may be null.
  bf16* copy;
  uint64_t count;
  float decay;
  uint32_t first;
};

// A tensor whose squares are summed.
struct Summands {
  const float* values;
  uint64_t count;
  uint32_t first, unused;
};

struct Scalars {
  float grad_scale, beta1, one_minus_beta1, beta2, one_minus_beta2, step_size, inv_sqrt_bias2, eps;
};

// The running checksum, which may be null, and which tensors count in it.
struct Checksum {
  unsigned long long* sum;
  int has_weights, has_moments;
};

// By how much a thread has changed the checksums of the weights and of the moments.
struct Changes {
  uint64_t weights, moments;
};

template <int N> __device__ __forceinline__ uint64_t checksum(const float (&x)[RUN<float>]) {
  uint64_t sum = 0;
#pragma unroll
  for (int i = 0; i < N; i++) sum += square(__float_as_uint(x[i]));
  return sum;
}

// Updates N consecutive elements: one, or an aligned run of 16 bytes. All loads come first, so that
// the thread waits for memory once.
template <int N>
__device__ __forceinline__ void update_elements(const Tensors& t, const Scalars& s, uint64_t at,
                                                Changes& changes) {
  constexpr bool IS_RUN = N == RUN<float>;
  float grad[RUN<float>], m[RUN<float>], v[RUN<float>], param[RUN<float>];
  load_run<float, IS_RUN>(param, t.param + at, 0, N);
  load_run<float, IS_RUN>(grad, t.grad + at, 0, N);
  load_run<float, IS_RUN>(m, t.m + at, 0, N);
  load_run<float, IS_RUN>(v, t.v + at, 0, N);
  changes.moments -= checksum<N>(m) + checksum<N>(v);
  changes.weights -= checksum<N>(param);
#pragma unroll
  for (int i = 0; i < N; i++) {
    float g = grad[i] * s.grad_scale;
    m[i] = fmaf(s.beta1, m[i], s.one_minus_beta1 * g);
    v[i] = fmaf(s.beta2, v[i], (s.one_minus_beta2 * g) * g);
  }
  // The compiler cannot move the load of `param` past these stores, and so behind the divisions.
  store_run<float, IS_RUN>(t.m + at, m, 0, N);
  store_run<float, IS_RUN>(t.v + at, v, 0, N);
  changes.moments += checksum<N>(m) + checksum<N>(v);
#pragma unroll
  for (int i = 0; i < N; i++) {
    float denominator = sqrtf(v[i]) * s.inv_sqrt_bias2 + s.eps;
    param[i] = fmaf(-s.step_size, m[i] / denominator, param[i] * t.decay);
  }
  store_run<float, IS_RUN>(t.param + at, param, 0, N);
  changes.weights += checksum<N>(param);
  if (!t.copy) return;
  if constexpr (IS_RUN) {
    *reinterpret_cast<uint2*>(t.copy + at) = {pack(param[0], param[1]), pack(param[2], param[3])};
  } else {
    t.copy[at] = to_bf16(param[0]);
  }
}

__device__ __forceinline__ void update(const Tensors& t, const Scalars& s, const Checksum& c) {
  Changes changes = {};
  uint64_t start = (uint64_t)(blockIdx.x - t.first) * BLOCK;
  int count = start + BLOCK < t.count ? BLOCK : t.count - start;
  int runs = are_aligned(t.param, t.m, t.v, t.grad, t.copy) ? count / RUN<float> : 0;
  for (int run = threadIdx.x; run < runs; run += blockDim.x) {
    update_elements<RUN<float>>(t, s, start + run * RUN<float>, changes);
  }
  for (int i = runs * RUN<float> + threadIdx.x; i < count; i += blockDim.x) {
    update_elements<1>(t, s, start + i, changes);
  }
  if (!c.sum) return;
  add_warp_sum(c.sum,
               (c.has_weights ? changes.weights : 0) + (c.has_moments ? changes.moments : 0));
}

}  // namespace

// One thread block per 4,096 elements.
extern "C" __global__ void adamw_update(const Tensors* table, int tensors, float grad_scale,
                                        float beta1, float one_minus_beta1, float beta2,
                                        float one_minus_beta2, float step_size,
                                        float inv_sqrt_bias2, float eps, unsigned long long* sum,
                                        int has_weights, int has_moments) {
  update(find(table, tensors),
         {grad_scale, beta1, one_minus_beta1, beta2, one_minus_beta2, step_size, inv_sqrt_bias2,
          eps},
         {sum, has_weights, has_moments});
}

// The same for one tensor, which needs no table.
extern "C" __global__ void adamw_update_one(float* param, float* m, float* v, const float* grad,
                                            bf16* copy, uint64_t count, float decay,
                                            float grad_scale, float beta1, float one_minus_beta1,
                                            float beta2, float one_minus_beta2, float step_size,
                                            float inv_sqrt_bias2, float eps,
                                            unsigned long long* sum, int has_weights,
                                            int has_moments) {
  update({param, m, v, grad, copy, count, decay, 0},
         {grad_scale, beta1, one_minus_beta1, beta2, one_minus_beta2, step_size, inv_sqrt_bias2,
          eps},
         {sum, has_weights, has_moments});
}

// One warp per 4,096 elements. Each block writes its own sum, in the order of the table.
extern "C" __global__ void norm_block_sums(float* sums, const Summands* table, int tensors) {
  Summands t = find(table, tensors);
  uint64_t start = (uint64_t)(blockIdx.x - t.first) * BLOCK;
  uint64_t end = start + BLOCK < t.count ? start + BLOCK : t.count;
  // Lane l holds partials l, l + 32, l + 64, l + 96, so neighbouring lanes load neighbouring
  // elements.
  float partials[4] = {};
#pragma unroll 2
  for (uint64_t first = start; first < end; first += 128) {
#pragma unroll
    for (int i = 0; i < 4; i++) {
      uint64_t at = first + threadIdx.x + 32 * i;
      if (at < end) partials[i] = fmaf(t.values[at], t.values[at], partials[i]);
    }
  }
  float sum = (partials[0] + partials[2]) + (partials[1] + partials[3]);
#pragma unroll
  for (int lanes = 16; lanes > 0; lanes /= 2) {
    sum += __shfl_xor_sync(0xffffffffu, sum, lanes);
  }
  if (threadIdx.x == 0) sums[blockIdx.x] = sum;
}
