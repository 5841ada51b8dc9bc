// An interpreter for SASS, the machine code of NVIDIA's GPUs (sm_80 and sm_90a). It runs the
// fatbins that the program embeds. NVIDIA does not document SASS, so the semantics are our reading
// of the disassembler's output; an opcode, modifier or operand that we have not met is an error.
//
//   cubin.cc, module.cc, decode.cc   from a fatbin to instructions
//   machine.h, schedule.cc           warps, blocks, and the order in which they run
//   integer.cc, float.cc, control.cc, memory.cc, matrix.cc, hopper.cc   the instructions
//   races.cc                         the data race detector
//
// Environment variables:
//   NEUROSHARD_EMULATOR_LOG=FILE      appends `loaded ARCH KERNEL` and `executed ARCH KERNEL`
//
// Nothing here is thread-safe; callers hold a lock.
#pragma once

#include <array>
#include <cstdint>
#include <map>
#include <optional>
#include <string>
#include <vector>

namespace sass {

// What a cubin declares about a kernel.
struct KernelInfo {
  struct Parameter {
    unsigned offset, bytes;
    unsigned words() const { return (bytes + 7) / 8; }
  };
  std::vector<Parameter> parameters;
  unsigned registers = 0, static_shared_bytes = 0;
  // From __launch_bounds__; 0 without them.
  unsigned max_threads = 0;
  // Constant bank 2, where the compiler keeps literals.
  std::string literals;
};

// The part of a fatbin that a GPU would load.
struct Image {
  std::map<std::string, KernelInfo> kernels;
  // Of the machine code: 80 or 90.
  int architecture = 0;
  // The CUDA version that a driver needs for it.
  int driver_version = 0;
};

uint64_t fatbin_bytes(const char* fatbin);

// Nothing if the fatbin has no code for the compute capability (10 * major + minor).
std::optional<Image> read_fatbin(const char* fatbin, int capability);

// Like read_fatbin, and makes the kernels available to `run`. The fatbin must stay in memory.
std::optional<Image> load_module(const char* fatbin, int capability);

// Null if no module for this compute capability has the kernel.
const KernelInfo* find_kernel(const std::string& name, int capability);

struct Dim3 {
  uint32_t x, y, z;
  uint64_t volume() const { return uint64_t(x) * y * z; }
};

struct Grid {
  Dim3 blocks, threads;
  // Dynamic shared memory of a block.
  uint32_t shared_bytes;
};

// The start and size of each allocation. Device memory is memory of this process.
using Allocations = std::map<uint64_t, uint64_t>;

// The order of blocks in a grid and of warps in a block, which CUDA leaves open.
enum class Order : uint32_t { Ascending, Descending, Random };

struct Launch {
  std::string kernel;
  int capability;
  Grid grid;
  // Each is zero-extended to whole words. Only a tensor map takes more than one.
  std::vector<uint64_t> arguments;
  const Allocations* allocations;
  Order order = Order::Ascending;
  bool detects_races = false;
  // If not 0, the tensor cores keep this many fraction bits, from 14 to 25, instead of their own.
  int fraction_bits = 0;
};

// Runs a kernel to its end. Returns why it failed, or an empty string.
std::string run(const Launch& launch);

}  // namespace sass
