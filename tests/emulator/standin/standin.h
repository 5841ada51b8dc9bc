// A stand-in for libcuda.so.1 and libnccl.so.2, in front of the emulator. The unchanged program loads
// it through LD_LIBRARY_PATH. It exports only what a CUDA 12.0 driver has.
//
// It checks each call against the limits of a GPU model and the metadata of the loaded cubins. A
// stream runs only when the host waits for it, so a missing wait changes the result. New and freed
// memory is filled with NaNs. A violation prints a line and fails the call.
//
// It tracks the lifetime of every handle and allocation. Using one after its end, or ending one that
// is still in use, is undefined behavior in a driver, and aborts the process here.
//
// Environment variables:
//   STANDIN_GPU=h100       a100, 4090, h100, b200, 5090 or t4
//   STANDIN_GPUS=1         GPUs in the host; CUDA_VISIBLE_DEVICES selects among them
//   STANDIN_MULTIPROCESSORS=1  instead of the model's; only then has the self-test cases of several waves
//   STANDIN_DRIVER=13000   the driver's CUDA version: 1000 * major + 10 * minor
//   STANDIN_DRY=1          no kernel runs; memory is unlimited and not allocated, and reads as zeros
//   STANDIN_MEMORY=BYTES   the memory of each GPU, instead of its model's
//   STANDIN_NO_PAGES=1     allocations take just their own size, instead of pages of 2 MiB
//   STANDIN_MIG=1          the GPUs are MIG instances of one card, and so share a PCI address
//   STANDIN_SEED=N         calls are delayed by random times, and streams sometimes run early
//   STANDIN_CORRUPT=a,b    these kernels flip a bit where their first argument points
//   STANDIN_HANG=a,b       these kernels never end, and nothing runs after them in this process
//   STANDIN_FAULT=a,b      these kernels access an illegal address, which makes their context unusable
//   STANDIN_CRASH=a,b      these kernels kill the process with SIGSEGV, as a bug in a driver would
//   STANDIN_CRASH_AT_EXIT=a,b  the same, but only when the process exits
//   STANDIN_FAULTY_GPU=1   the five variables above affect only this GPU
//   STANDIN_FRACTION_BITS=23  an unknown tensor core, whose sums keep this many bits (14 to 25)
//   STANDIN_DROP_WAITS=1   cuStreamWaitEvent does nothing
//   STANDIN_LOG=FILE       appends `loaded KERNEL` and `launched KERNEL`, once for each, and
//                          after each copy to the host `downloaded BYTES`, the process's total
//   STANDIN_NCCL_FAILS=1   NCCL initializes, but cannot connect to any peer
#pragma once
#include <cuda.h>

#include <cstdint>
#include <deque>
#include <functional>
#include <map>
#include <memory>
#include <mutex>
#include <optional>
#include <string>
#include <vector>

namespace standin {

// Every entry point holds this lock, except while it sleeps.
extern std::mutex global_mutex;
using Lock = std::unique_lock<std::mutex>;

// Begins an entry point: waits for its random delay, and takes the lock.
Lock enter();

// The primary context of a GPU.
struct Context {
  // The GPU's number in its host.
  int gpu;
  uint64_t used_bytes = 0;
  // The start and size of each allocation.
  std::map<uint64_t, uint64_t> allocations;
  // Set when a kernel fails. Every later call returns it.
  CUresult sticky = CUDA_SUCCESS;
  // The context exists while this is positive.
  int retains = 0;
  // Small allocations share pages: the page of each, and the live allocations in each page.
  std::map<uint64_t, uint64_t> page_of;
  std::map<uint64_t, int> page_users;
  // The newest shared page, and its bytes that have been handed out.
  uint64_t open_page = 0, open_page_bytes = 0;

  bool owns(uint64_t address, uint64_t bytes) const;
};

// The context of the calling thread, or null.
extern thread_local Context* current;

// Work in a stream.
struct Operation {
  // Returns false if it must wait for another stream or process.
  std::function<bool()> run;
  // The memory that it uses. A kernel has all its arguments here.
  std::vector<uint64_t> addresses;
  bool is_kernel = false;
};

// Appends `operation` to a stream of `context`, or to the graph that the stream is capturing.
CUresult enqueue(CUstream stream, Operation operation, Context* context = current);

// Reports undefined behavior, and aborts. An error code would not do: destructors ignore it.
[[noreturn]] void crash(const std::string& what);

// The live objects of one kind. No handle is ever used twice, so a dangling one is always noticed.
template <class Handle, class Object>
struct Table {
  const char* kind;
  std::map<Handle, std::shared_ptr<Object>> live;
  uintptr_t count = 0;

  Handle add(Object object) {
    const Handle handle = (Handle)(uintptr_t(this) << 16 ^ ++count);
    return live[handle] = std::make_shared<Object>(std::move(object)), handle;
  }
  std::shared_ptr<Object> at(Handle handle, const char* call = __builtin_FUNCTION()) const {
    if (!live.count(handle)) crash(std::string(call) + " uses a destroyed " + kind);
    return live.at(handle);
  }
  std::shared_ptr<Object> remove(Handle handle, const char* call = __builtin_FUNCTION()) {
    const auto object = at(handle, call);
    return live.erase(handle), object;
  }
  void require_none_in(const Context* context) const {
    for (const auto& [_, object] : live)
      if (object->context == context) crash(std::string("a live ") + kind + " outlasts its context");
  }
};

// Crashes if NCCL still has a communicator in `context`.
void require_no_communicator(const Context* context);

// Prints a violated rule, and returns `error`.
CUresult violation(CUresult error, const std::string& what);

// The NCCL groups that are enqueued and unfinished, on all GPUs of this process. While there are any, a call that
// allocates, frees or loads code could deadlock a real driver, and is refused.
extern int queued_nccl_groups;

// Whether this is a dry run.
bool is_dry();

// The memory of each GPU.
uint64_t total_bytes();

}  // namespace standin
