// The state of a running block and of its warps.
//
// An instruction computes all 32 lanes at once, and writes those of `Warp::mask`. Asynchronous work
// (cp.async, TMA, wgmma) finishes as late as possible, and a copy fills its target with NaNs when
// it is issued, so a missing wait changes the result. New shared memory is NaN too.
#pragma once

#include <deque>

#include "instruction.h"
#include "races.h"

namespace sass {

constexpr int WARP_SIZE = 32;
template <class T> using PerLane = std::array<T, WARP_SIZE>;
using Words = PerLane<uint32_t>;
using Pairs = PerLane<uint64_t>;
// A bit for each lane.
using Mask = uint32_t;
constexpr Mask ALL_LANES = ~0u;

// Every byte of a NaN in f32 and in bf16.
constexpr int POISON = 0xff;
// The upper half of a generic address that points into shared memory.
constexpr uint32_t SHARED_WINDOW = 0xfffe0000;
// The generic address of constant bank 0. Only the TMA reads through it.
constexpr uint64_t PARAMETER_WINDOW = 0xfffd0000ull << 32;

inline uint32_t bit(Mask mask, int lane) { return mask >> lane & 1; }

template <class T = uint32_t, class F> PerLane<T> per_lane(F value_of) {
  PerLane<T> values;
  for (int lane = 0; lane < WARP_SIZE; lane++) values[lane] = value_of(lane);
  return values;
}

template <class F> Mask lanes_where(F condition) {
  Mask mask = 0;
  for (int lane = 0; lane < WARP_SIZE; lane++) mask |= Mask(condition(lane)) << lane;
  return mask;
}

template <class F> void for_each_lane(Mask mask, F visit) {
  for (; mask; mask &= mask - 1) visit(__builtin_ctz(mask));
}

// Lanes of a warp that are at the same instruction, and not running.
struct Path {
  enum State { Ready, Polling, AtConvergenceBarrier, AtWarpBarrier, AtBlockBarrier };
  Mask lanes;
  uint32_t pc;
  State state;
  // The number of the convergence barrier, or the lanes of the warp barrier.
  uint32_t awaited;
};

// One lane's cp.async. A null source stands for zeros.
struct AsyncCopy {
  uint32_t to, bytes;
  const char* from;
  int lane;
  uint64_t group;
};

// A wgmma in flight, with the descriptors of its operands.
struct AsyncMatmul {
  const Instruction* instruction;
  int columns;
  uint64_t a, b;
  bool accumulates;
  uint64_t group;
};

// A box that the TMA has yet to copy.
struct TmaCopy {
  uint32_t to, barrier;
  // The offset of the tensor map in constant bank 0.
  uint64_t map;
  int32_t column, row, matrix;
};

struct Mbarrier {
  int32_t arrivals, pending_arrivals, pending_bytes = 0;
  uint32_t phase = 0;
  // What all arrivals have released, and what those of the completed phases have.
  VectorClock arrived{}, completed{};
};

struct Block;

struct Warp {
  Block* block;
  int number;
  // A uniform register or predicate has the same value in all lanes.
  alignas(64) std::array<Words, URZ + 1> registers;
  std::array<Mask, UPT + 1> predicates;
  unsigned register_limit;

  // The lanes that have not exited; those of them that are running; and those of these for which
  // the current instruction's guard is true.
  Mask live, active, mask;
  // The index of the active lanes' next instruction.
  uint32_t pc;
  std::vector<Path> paths;
  std::array<Mask, 16> convergence_barriers;
  VectorClock clock;

  std::deque<AsyncCopy> copies;
  std::deque<AsyncMatmul> matmuls;
  // How many groups have been committed.
  uint64_t copy_groups, matmul_groups;

  // Word `word` of an operand, without its sign modifiers.
  Words read(const Operand& operand, int word = 0) const;
  Pairs read_pair(const Operand& operand) const;
  Pairs read_address(const Operand& operand) const;
  Mask read_predicate(const Operand& operand) const {
    return predicates[operand.index] ^ (operand.is_inverted ? ALL_LANES : 0);
  }
  void write(const Operand& operand, const Words& values, int word = 0);
  void write_pair(const Operand& operand, const Pairs& values);
  void write_predicate(const Operand& operand, Mask values);
  // Ends `xSETP P, Q, a, b, R`: P is the condition combined with R, and Q its negation with R.
  void write_comparison(const Instruction& instruction, Mask condition);

  // The host address of one lane's access, after all checks.
  char* access(int lane, Space space, AccessKind kind, uint64_t address, unsigned bytes);

  // Takes active lanes off the processor. They continue at the instruction `next`.
  void suspend(Mask lanes, uint32_t next, Path::State state, uint32_t awaited = 0);
  // The current instruction cannot finish yet, and runs again in the warp's next turn.
  void retry() { suspend(active, pc - 1, Path::Polling); }
  // Orders the earlier accesses of all lanes before their later ones.
  void order_lanes();
  void require_all_lanes() const;
  int first_lane() const { return __builtin_ctz(mask); }
};

// The blocks of a launch run in this one, one after the other.
struct Block {
  const Launch& launch;
  const Kernel& kernel;
  Dim3 index;
  std::vector<Warp*> warps;
  // Constant bank 0: the launch's dimensions and arguments.
  std::string parameters;
  std::vector<char> shared;
  // Shared memory below this address belongs to the system.
  uint32_t shared_start;
  std::map<uint32_t, Mbarrier> mbarriers;
  std::vector<TmaCopy> tma_copies;
  // Registers per lane that warps have given up with setmaxnreg.
  int free_registers;
  uint64_t executed_instructions;
  RaceDetector races;
  // The allocation of the last global access.
  uint64_t allocation_start, allocation_end;

  // The host address of an access. Fails if it is misaligned or out of bounds.
  char* resolve(Space space, uint64_t address, unsigned bytes);
  uint32_t read_constant(int bank, uint32_t offset) const;
  // Completes the TMA copy that was issued last, since copies have no order.
  void finish_tma_copy();
};

}  // namespace sass
