// The running block: its fibers, and what they wait for. Used only inside the emulator.
#pragma once
#include <setjmp.h>

#include <cstdint>
#include <string>
#include <vector>

#include "cuda_cpu.h"
#undef threadIdx
#undef blockIdx
#undef blockDim
#undef gridDim

// The sanitizers need to know about every switch of fibers. The functions of this file are compiled
// without ThreadSanitizer: only barriers, __syncwarp and atomics order threads for it.
#ifdef CUDA_CPU_TSAN
extern "C" {
void* __tsan_create_fiber(unsigned flags);
void __tsan_switch_to_fiber(void* fiber, unsigned flags);
void* __tsan_get_current_fiber();
void __tsan_read_range(void*, unsigned long bytes);
void __tsan_write_range(void*, unsigned long bytes);
void __tsan_acquire(void*);
void __tsan_release(void*);
}
#define IF_TSAN(code) code
#else
#define IF_TSAN(code)
#endif
#if defined(__SANITIZE_ADDRESS__)
extern "C" {
void __sanitizer_start_switch_fiber(void** save, const void* bottom, size_t bytes);
void __sanitizer_finish_switch_fiber(void* save, const void** bottom, size_t* bytes);
void __asan_unpoison_memory_region(const volatile void*, size_t bytes);
}
#define IF_ASAN(code) code
#else
#define IF_ASAN(code)
#endif

namespace cuda_cpu {

constexpr int WARP = 32;
constexpr int MAX_THREADS = 1024;
constexpr int BARRIERS = 16;
// Shared memory of a block on sm_90.
constexpr unsigned MAX_SHARED_BYTES = 227 * 1024;

enum class State { Ready, AtBarrier, AtPhase, InWarp, Ended };

struct Copy {
  char* to;
  const char* from;
  int bytes, valid_bytes, group;
};

// A thread's part of a product of its warp group.
struct Product {
  float* d;
  int columns, thread;
  bool in_registers;
  // The two rows of the left factor that this thread has, if the factor is in registers.
  uint16_t rows[2][16];
  uint64_t a;
  bool a_across;
  uint64_t b;
  bool b_across;
  int group;
};

struct Fiber {
  void* stack_pointer;
  char* stack;
  State state;
  uint3 index;
  int number;
  // The operation that it waits for.
  const char* operation;
  Place place;
  uint32_t mask;
  int barrier_id, barrier_count;
  void* data;
  // cp.async copies that the thread has not waited for yet.
  std::vector<Copy> copies;
  // Products that the thread has not waited for yet.
  std::vector<Product> products;
  // Number of groups (of copies or of products) so far.
  int group;
  int warp_syncs;
  void *fake_stack, *tsan;
};

// The threads of the running block, and the current one.
extern Fiber fibers[MAX_THREADS];
extern Fiber* current;
extern int thread_count;

// Switches to the scheduler, until this fiber's state is Ready.
void wait();
// Ends the launch with an error about the running block.
[[noreturn]] void fail(const std::string& what);
// Waits until all lanes of `mask` have called it. Then the last lane runs `operation` on the data
// of all.
void together(Place, const char* name, uint32_t mask, void* data, void (*operation)(void** lanes));

// Whether a barrier has finished the given phase.
bool phase_is_over(void* barrier, uint32_t phase);
// Completes the transfer of one box. Returns false if there is none.
bool land_box();
void forget_boxes();

struct Kernel {
  Launcher launcher;
  std::string signature;
};
// Null if there is no such kernel.
const Kernel* find_kernel(const std::string& name);

struct Grid {
  dim3 blocks, threads;
  unsigned shared_bytes;
};
enum class Order { Ascending, Descending, Random };
// Runs a kernel. Returns an error text, or an empty string.
std::string run(const Kernel&, const Grid&, void** parameters, Order, unsigned seed);

// How tensor cores sum: docs/reference/arithmetic.md 16.2.
struct TensorCore {
  int group, fraction_bits, lowest_alignment;
};
constexpr TensorCore HOPPER{16, 25, -133}, AMPERE{8, 24, -132};
extern TensorCore tensor_core;
// c plus 16 products, in groups in ascending order.
float tensor_core_sum(TensorCore, float c, const uint16_t* a, const uint16_t* b);

}  // namespace cuda_cpu
