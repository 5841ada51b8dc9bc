// BLAKE3 of device memory (BLAKE3 paper, O'Connor et al. 2020, sections 2.1 to 2.4; mode
// derive_key). It computes the chaining values of subtrees of 128 chunks (128 KiB), so a tensor can
// be hashed without a copy to the host. Launcher: crates/kernels/src/backend/cuda/digest.rs.
// The checksums at the end of this file detect memory errors.

#include "common/checksum.cuh"
#include "common/rows.cuh"

namespace {

constexpr int CHUNKS = 128, BLOCKS_OF_CHUNK = 16;
constexpr uint32_t CHUNK_START = 1, CHUNK_END = 2, PARENT = 4, DERIVE_KEY_MATERIAL = 64;

struct Value {
  uint32_t words[8];
};

__device__ __forceinline__ uint32_t rotate_right(uint32_t x, int by) {
  return x >> by | x << (32 - by);
}

__device__ __forceinline__ void mix(uint32_t& a, uint32_t& b, uint32_t& c, uint32_t& d, uint32_t x,
                                    uint32_t y) {
  a = a + b + x;
  d = rotate_right(d ^ a, 16);
  c = c + d;
  b = rotate_right(b ^ c, 12);
  a = a + b + y;
  d = rotate_right(d ^ a, 8);
  c = c + d;
  b = rotate_right(b ^ c, 7);
}

// The compression function for one block of 64 bytes. `value` becomes the new chaining value.
__device__ __forceinline__ void compress(uint32_t (&value)[8], const uint32_t (&block)[16],
                                         uint64_t counter, uint32_t flags) {
  uint32_t v[16] = {value[0],   value[1],   value[2],          value[3],
                    value[4],   value[5],   value[6],          value[7],
                    0x6a09e667, 0xbb67ae85, 0x3c6ef372,        0xa54ff53a,
                    (uint32_t)counter, (uint32_t)(counter >> 32), 64, flags};
  uint32_t m[16];
#pragma unroll
  for (int i = 0; i < 16; i++) m[i] = block[i];
#pragma unroll
  for (int round = 0; round < 7; round++) {
    mix(v[0], v[4], v[8], v[12], m[0], m[1]);
    mix(v[1], v[5], v[9], v[13], m[2], m[3]);
    mix(v[2], v[6], v[10], v[14], m[4], m[5]);
    mix(v[3], v[7], v[11], v[15], m[6], m[7]);
    mix(v[0], v[5], v[10], v[15], m[8], m[9]);
    mix(v[1], v[6], v[11], v[12], m[10], m[11]);
    mix(v[2], v[7], v[8], v[13], m[12], m[13]);
    mix(v[3], v[4], v[9], v[14], m[14], m[15]);
    // The permutation of the message between rounds.
    const int from[16] = {2, 6, 3, 10, 7, 0, 4, 13, 1, 11, 12, 5, 9, 14, 15, 8};
    uint32_t next[16];
#pragma unroll
    for (int i = 0; i < 16; i++) next[i] = m[from[i]];
#pragma unroll
    for (int i = 0; i < 16; i++) m[i] = next[i];
  }
#pragma unroll
  for (int i = 0; i < 8; i++) value[i] = v[i] ^ v[i + 8];
}

}  // namespace

// One block per subtree, one thread per chunk. `bytes` begins with chunk `first_chunk` of its
// tensor, a multiple of 128. key0 to key3 are the context's key, little-endian.
extern "C" __global__ void __launch_bounds__(CHUNKS)
    digest_subtrees(Value* values, const uint32_t* bytes, uint64_t key0, uint64_t key1, uint64_t key2,
                    uint64_t key3, uint64_t first_chunk) {
  const uint32_t key[8] = {(uint32_t)key0, (uint32_t)(key0 >> 32), (uint32_t)key1,
                           (uint32_t)(key1 >> 32), (uint32_t)key2, (uint32_t)(key2 >> 32),
                           (uint32_t)key3, (uint32_t)(key3 >> 32)};
  __shared__ uint32_t tree[CHUNKS][8];
  int thread = threadIdx.x;
  uint64_t chunk = (uint64_t)blockIdx.x * CHUNKS + thread;
  const uint4* from = reinterpret_cast<const uint4*>(bytes) + chunk * 64;
  uint32_t value[8], block[16];
#pragma unroll
  for (int i = 0; i < 8; i++) value[i] = key[i];
#pragma unroll 1
  for (int b = 0; b < BLOCKS_OF_CHUNK; b++) {
#pragma unroll
    for (int i = 0; i < 4; i++) {
      uint4 words = from[b * 4 + i];
      block[4 * i] = words.x;
      block[4 * i + 1] = words.y;
      block[4 * i + 2] = words.z;
      block[4 * i + 3] = words.w;
    }
    uint32_t edge = (b == 0 ? CHUNK_START : 0) | (b + 1 == BLOCKS_OF_CHUNK ? CHUNK_END : 0);
    compress(value, block, first_chunk + chunk, DERIVE_KEY_MATERIAL | edge);
  }
#pragma unroll
  for (int i = 0; i < 8; i++) tree[thread][i] = value[i];
  for (int parents = CHUNKS / 2; parents > 0; parents /= 2) {
    __syncthreads();
    if (thread < parents) {
#pragma unroll
      for (int i = 0; i < 8; i++) {
        block[i] = tree[2 * thread][i];
        block[8 + i] = tree[2 * thread + 1][i];
        value[i] = key[i];
      }
      compress(value, block, 0, DERIVE_KEY_MATERIAL | PARENT);
    }
    // All threads have read the children before the parents overwrite them.
    __syncthreads();
    if (thread < parents) {
#pragma unroll
      for (int i = 0; i < 8; i++) tree[thread][i] = value[i];
    }
  }
  if (thread == 0) {
#pragma unroll
    for (int i = 0; i < 8; i++) values[blockIdx.x].words[i] = value[i];
  }
}

namespace {

constexpr int CHECKSUM_BYTES = 32768, CHECKSUM_THREADS = 128;

// The checksum of a run. Zeros add nothing.
template <class T, bool ROUNDS>
__device__ __forceinline__ uint64_t run_checksum(const float (&x)[RUN<T>]) {
  uint64_t sum = 0;
#pragma unroll
  for (int i = 0; i < RUN<T>; i += 2) {
    if constexpr (ROUNDS) {
      uint32_t pair = pack(x[i], x[i + 1]);
      sum += square(pair & 0xffff) + square(pair >> 16);
    } else {
      constexpr int SHIFT = 32 - 8 * sizeof(T);
      sum += square(__float_as_uint(x[i]) >> SHIFT) + square(__float_as_uint(x[i + 1]) >> SHIFT);
    }
  }
  return sum;
}

// One block per CHECKSUM_BYTES of the input.
template <class T, bool ROUNDS>
__device__ __forceinline__ void checksum(unsigned long long* sum, const T* inp, int64_t count) {
  constexpr int ELEMENTS = CHECKSUM_BYTES / sizeof(T), STRIDE = CHECKSUM_THREADS * RUN<T>;
  int64_t start = (int64_t)blockIdx.x * ELEMENTS;
  int left = count - start < ELEMENTS ? count - start : ELEMENTS;
  uint64_t partial = 0;
  if (left == ELEMENTS && are_aligned(inp)) {
#pragma unroll 8
    for (int first = 0; first < ELEMENTS; first += STRIDE) {
      float x[RUN<T>];
      load_run<T, true>(x, inp + start + threadIdx.x * RUN<T>, first, left);
      partial += run_checksum<T, ROUNDS>(x);
    }
  } else {
#pragma unroll 1
    for (int first = threadIdx.x * RUN<T>; first < left; first += STRIDE) {
      float x[RUN<T>] = {};
      load_run<T, false>(x, inp + start, first, left);
      partial += run_checksum<T, ROUNDS>(x);
    }
  }
  add_warp_sum(sum, partial);
}

}  // namespace

#define CHECKSUM(NAME, T, ROUNDS)                                                          \
  extern "C" __global__ void digest_checksum_##NAME(unsigned long long* sum, const T* inp, \
                                                    int64_t count) {                       \
    checksum<T, ROUNDS>(sum, inp, count);                                                  \
  }
CHECKSUM(f32, float, false)
CHECKSUM(rounded, float, true)
CHECKSUM(bf16, bf16, false)
