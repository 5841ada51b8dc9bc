// Runs a launch: one block at a time, and in it each warp for as long as it can continue. So warps
// get as far ahead of each other as their barriers allow.
#include <algorithm>
#include <numeric>
#include <random>
#include <stdexcept>

#include "machine.h"

namespace sass {
namespace {

// A block that executes more is taken to be in an endless loop.
constexpr uint64_t MAX_BLOCK_INSTRUCTIONS = 1 << 28;
constexpr unsigned MAX_WARPS = 32;
// In a register that was never written: a huge float, and half of an invalid address.
constexpr uint32_t UNINITIALIZED = 0xfdfdfdfd;

Mask lanes_waiting(const Warp& warp, Path::State state, uint32_t awaited) {
  Mask lanes = 0;
  for (const Path& path : warp.paths) {
    if (path.state == state && path.awaited == awaited) lanes |= path.lanes;
  }
  return lanes;
}

void wake(Warp& warp, Path::State state, uint32_t awaited = 0) {
  for (Path& path : warp.paths) {
    if (path.state == state && path.awaited == awaited) path.state = Path::Ready;
  }
}

// Opens the barriers within the warp that all their live lanes have reached.
void reconverge(Warp& warp) {
  for (const Path& path : warp.paths) {
    const bool is_warp_barrier = path.state == Path::AtWarpBarrier;
    if (!is_warp_barrier && path.state != Path::AtConvergenceBarrier) continue;
    const Mask expected = is_warp_barrier ? path.awaited : warp.convergence_barriers[path.awaited];
    if (expected & warp.live & ~lanes_waiting(warp, path.state, path.awaited)) continue;
    if (is_warp_barrier) warp.order_lanes();
    wake(warp, path.state, path.awaited);
  }
}

// Activates the ready lanes that are furthest behind. Returns false if no lane is ready.
bool activate_next_path(Warp& warp) {
  reconverge(warp);
  warp.pc = UINT32_MAX;
  for (const Path& path : warp.paths) {
    if (path.state == Path::Ready) warp.pc = std::min(warp.pc, path.pc);
  }
  for (auto path = warp.paths.begin(); path != warp.paths.end();) {
    if (path->state == Path::Ready && path->pc == warp.pc) {
      warp.active |= path->lanes;
      path = warp.paths.erase(path);
    } else {
      ++path;
    }
  }
  return warp.active;
}

void step(Warp& warp) {
  Block& block = *warp.block;
  const Instruction& instruction = block.kernel.code.at(warp.pc++);
  const size_t paths_before = warp.paths.size();
  try {
    if (instruction.registers > warp.register_limit) fail("a register above the warp's limit");
    if (block.executed_instructions > MAX_BLOCK_INSTRUCTIONS) fail("endless loop");
    warp.mask = warp.active & warp.read_predicate(instruction.guard);
    if (warp.mask) instruction.execute(warp, instruction);
  } catch (const std::exception& error) {
    fail(error.what() + (" at `" + std::string(instruction.text) + "`"));
  }
  const bool is_retried =
      warp.paths.size() > paths_before && warp.paths.back().state == Path::Polling;
  if (is_retried) return;
  block.executed_instructions++;
}

// Opens __syncthreads if all live threads are there, and returns whether it did.
bool open_block_barrier(Block& block) {
  for (const Warp* warp : block.warps) {
    if (lanes_waiting(*warp, Path::AtBlockBarrier, 0) != warp->live) return false;
  }
  VectorClock clock{};
  for (const Warp* warp : block.warps) clock[warp->number] = block.races.tick();
  for (Warp* warp : block.warps) {
    warp->clock = clock;
    wake(*warp, Path::AtBlockBarrier);
  }
  return true;
}

[[noreturn]] void report_deadlock(const Block& block) {
  std::string message = "deadlock";
  for (const Warp* warp : block.warps) {
    for (const Path& path : warp->paths) {
      const uint32_t pc = path.state == Path::Polling ? path.pc : path.pc - 1;
      message += "\n  warp " + std::to_string(warp->number) + " waits at ";
      message += block.kernel.code[pc].text;
    }
  }
  fail(message);
}

void start_warp(Warp& warp, Block& block, int number) {
  const uint64_t threads = block.launch.grid.threads.volume();
  warp.block = &block;
  warp.number = number;
  warp.register_limit = block.kernel.info.registers;
  for (unsigned i = 0; i < warp.register_limit; i++) warp.registers[i].fill(UNINITIALIZED);
  for (int i = UR0; i < URZ; i++) warp.registers[i].fill(UNINITIALIZED);
  warp.registers[RZ] = warp.registers[URZ] = {};
  warp.predicates = {};
  warp.predicates[PT] = warp.predicates[UPT] = ALL_LANES;
  warp.live = lanes_where([&](int lane) { return unsigned(number * WARP_SIZE + lane) < threads; });
  warp.active = 0;
  warp.paths = {{warp.live, 0, Path::Ready, 0}};
  warp.convergence_barriers = {};
  warp.clock = {};
  warp.order_lanes();
  warp.copies.clear();
  warp.matmuls.clear();
  warp.copy_groups = warp.matmul_groups = 0;
}

// The numbers below `count`.
std::vector<uint32_t> in_order(size_t count, Order order, std::minstd_rand& random) {
  std::vector<uint32_t> numbers(count);
  std::iota(numbers.begin(), numbers.end(), 0);
  if (order == Order::Descending) std::reverse(numbers.begin(), numbers.end());
  if (order == Order::Random) std::shuffle(numbers.begin(), numbers.end(), random);
  return numbers;
}

void run_block(Block& block, std::minstd_rand& random) {
  std::fill(block.shared.begin(), block.shared.end(), char(POISON));
  block.mbarriers.clear();
  block.free_registers = 0;
  block.executed_instructions = 0;
  block.races.start_block();
  for (size_t i = 0; i < block.warps.size(); i++) start_warp(*block.warps[i], block, i);

  const auto is_live = [](const Warp* warp) { return warp->live != 0; };
  while (std::any_of(block.warps.begin(), block.warps.end(), is_live)) {
    const uint64_t executed_before = block.executed_instructions;
    for (const uint32_t number : in_order(block.warps.size(), block.launch.order, random)) {
      Warp& warp = *block.warps[number];
      wake(warp, Path::Polling);
      while (warp.active || activate_next_path(warp)) step(warp);
    }
    if (open_block_barrier(block) || block.executed_instructions > executed_before) continue;
    if (block.tma_copies.empty()) report_deadlock(block);
    block.finish_tma_copy();
  }
  if (!block.tma_copies.empty()) fail("a block ends with TMA copies in flight");
}

// Constant bank 0, as the driver fills it.
std::string parameter_bank(const Launch& launch, const Kernel& kernel) {
  constexpr size_t BLOCK_DIM = 0, GRID_DIM = 0xc, SHARED_WINDOW_HIGH = 0x1c;
  constexpr size_t ARGUMENTS_ADDRESS = 0x198, BANK_BYTES = 4096;
  const size_t first_argument = kernel.architecture == 90 ? 0x210 : 0x160;
  std::string bank(BANK_BYTES, '\0');
  memcpy(&bank[BLOCK_DIM], &launch.grid.threads, sizeof(Dim3));
  memcpy(&bank[GRID_DIM], &launch.grid.blocks, sizeof(Dim3));
  memcpy(&bank[SHARED_WINDOW_HIGH], &SHARED_WINDOW, sizeof SHARED_WINDOW);
  const uint64_t arguments_address = PARAMETER_WINDOW + first_argument;
  if (kernel.architecture == 90) memcpy(&bank[ARGUMENTS_ADDRESS], &arguments_address, sizeof(uint64_t));
  size_t word = 0;
  for (const KernelInfo::Parameter& parameter : kernel.info.parameters) {
    if (word + parameter.words() > launch.arguments.size()) fail("too few arguments");
    memcpy(&bank[first_argument + parameter.offset], &launch.arguments[word], parameter.bytes);
    word += parameter.words();
  }
  if (word < launch.arguments.size()) fail("too many arguments");
  return bank;
}

void run_grid(const Launch& launch) {
  // Register files are too large to allocate for each launch.
  static auto& warps = *new std::array<Warp, MAX_WARPS>;
  const Kernel& kernel = kernel_to_execute(launch.kernel, launch.capability);
  const auto& [blocks, threads, dynamic_bytes] = launch.grid;
  Block block{launch, kernel};
  block.parameters = parameter_bank(launch, kernel);
  block.shared_start = kernel.architecture == 90 ? 1024 : 0;
  block.shared.resize(block.shared_start + kernel.info.static_shared_bytes + dynamic_bytes);
  for (size_t i = 0; i * WARP_SIZE < threads.volume(); i++) block.warps.push_back(&warps.at(i));
  std::minstd_rand random;
  for (const uint32_t number : in_order(blocks.volume(), launch.order, random)) {
    block.index = {number % blocks.x, number / blocks.x % blocks.y, number / blocks.x / blocks.y};
    run_block(block, random);
  }
}

}  // namespace

std::string run(const Launch& launch) {
  try {
    run_grid(launch);
    return "";
  } catch (const std::exception& error) {
    return error.what();
  }
}

}  // namespace sass
