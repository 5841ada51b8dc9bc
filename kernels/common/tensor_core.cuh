// Functions for tensor cores: fragments from shared memory, asynchronous copies, and the product
// itself. The mma.sync kernels have no other PTX.

#pragma once

#include "common/exact.cuh"

// The profiles that run on tensor cores. `bf16` keeps one sum in them for all of k. `grid` starts each
// group from zero, so that its sum is exact, and adds the groups outside of them.
enum class Arithmetic { Bf16, Grid };

// Tiles of sums as one array: elements 4 j to 4 j + 3 are tile j.
template <int N> __device__ __forceinline__ float (&flat(float (&x)[N][4]))[4 * N] {
  return reinterpret_cast<float(&)[4 * N]>(x);
}

// Dynamic shared memory as an array of T.
#define DYNAMIC_SHARED(T, name)                                   \
  extern __shared__ __align__(128) unsigned char dynamic_bytes[]; \
  T* name = reinterpret_cast<T*>(dynamic_bytes)

__device__ __forceinline__ uint32_t shared_address(const void* p) {
  return static_cast<uint32_t>(__cvta_generic_to_shared(p));
}

// The address of p[offset]. The compiler cannot see how `p` was computed, so a constant offset goes
// into the instruction. Otherwise it keeps each sum in a register of its own.
__device__ __forceinline__ uint32_t shared_address(const bf16* p, int offset) {
  uint32_t address = shared_address(p);
  asm("" : "+r"(address));
  return address + offset * (int)sizeof(bf16);
}

// Four 8 x 8 matrices of 16-bit elements. Lanes 8i to 8i + 7 give the row addresses of matrix i.
__device__ __forceinline__ void ldmatrix_x4(uint32_t (&r)[4], uint32_t row) {
  asm volatile("ldmatrix.sync.aligned.m8n8.x4.shared.b16 {%0, %1, %2, %3}, [%4];"
               : "=r"(r[0]), "=r"(r[1]), "=r"(r[2]), "=r"(r[3])
               : "r"(row));
}

// The same, each matrix transposed.
__device__ __forceinline__ void ldmatrix_x4_trans(uint32_t (&r)[4], uint32_t row) {
  asm volatile("ldmatrix.sync.aligned.m8n8.x4.trans.shared.b16 {%0, %1, %2, %3}, [%4];"
               : "=r"(r[0]), "=r"(r[1]), "=r"(r[2]), "=r"(r[3])
               : "r"(row));
}

// d (16 x 8) += a (16 x 16) times b (16 x 8).
__device__ __forceinline__ void mma_m16n8k16(float (&d)[4], const uint32_t (&a)[4], uint32_t b0,
                                             uint32_t b1) {
  asm volatile(
      "mma.sync.aligned.m16n8k16.row.col.f32.bf16.bf16.f32 {%0, %1, %2, %3}, {%4, %5, %6, %7}, "
      "{%8, %9}, {%0, %1, %2, %3};"
      : "+f"(d[0]), "+f"(d[1]), "+f"(d[2]), "+f"(d[3])
      : "r"(a[0]), "r"(a[1]), "r"(a[2]), "r"(a[3]), "r"(b0), "r"(b1));
}

// Copies 16 bytes (or 16 zeros) to shared memory. They are there after the next wait for their
// group. Unless `there`, nothing is read, and `from` may point anywhere.
__device__ __forceinline__ void cp_async_16(uint32_t to, const void* from, bool there) {
  asm volatile("cp.async.cg.shared.global [%0], [%1], 16, %2;"
               :
               : "r"(to), "l"(from), "r"(there ? 16 : 0)
               : "memory");
}
// The same for 4 bytes.
__device__ __forceinline__ void cp_async_4(uint32_t to, const void* from, bool there) {
  asm volatile("cp.async.ca.shared.global [%0], [%1], 4, %2;"
               :
               : "r"(to), "l"(from), "r"(there ? 4 : 0)
               : "memory");
}
__device__ __forceinline__ void cp_async_commit() {
  asm volatile("cp.async.commit_group;" ::: "memory");
}
// Waits for all groups except the newest N.
template <int N> __device__ __forceinline__ void cp_async_wait() {
  asm volatile("cp.async.wait_group %0;" ::"n"(N) : "memory");
}
